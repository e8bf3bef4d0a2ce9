/** The dialog that jumps to a view or a collection by name. */

/** @import {IconName} from "./icons.js" */
import { fill, h } from "../lib/dom.js";
import { collectionHref, href } from "../lib/router.js";
import { fetchStatus } from "../lib/status.js";
import { form, input } from "./controls.js";
import { openDialog } from "./dialog.js";
import { icon } from "./icons.js";

const MATCHES_MAX = 10;

/** @param {[path: string, title: string, icon: IconName][]} sections */
export async function openPalette(sections) {
  const places = sections.map(([path, title, symbol]) => ({ title, symbol, note: "", link: href([path]) }));
  const list = h("nav", { class: "places", "aria-label": "Matches", onclick: () => dialog.close() });
  const box = input({ "aria-label": "Name", placeholder: "Collection or page", oninput: () => show() });
  const show = () => {
    const matches = places.filter(({ title }) => title.toLowerCase().includes(box.value.trim().toLowerCase()));
    const links = matches
      .slice(0, MATCHES_MAX)
      .map(({ title, symbol, note, link }) => h("a", { href: link }, icon(symbol), title, h("small", "", note)));
    fill(list, links.length ? links : h("p", "muted", "Nothing has that name."));
  };
  const body = form("dialog-body", () => list.querySelector("a")?.click(), box, list);
  const dialog = openDialog("Go to", "palette", body);
  dialog.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    /** @type {HTMLElement[]} */
    const stops = [box, ...list.querySelectorAll("a")];
    stops.at((stops.findIndex((one) => one.matches(":focus")) + step) % stops.length)?.focus();
  });
  show();
  for (const { database, name } of (await fetchStatus(true)).collections) {
    const link = collectionHref({ dbName: database, collectionName: name });
    places.push({ title: name, symbol: "collections", note: database, link });
  }
  show();
}
