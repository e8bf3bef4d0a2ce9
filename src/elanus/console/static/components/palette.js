/** The dialog that jumps to a view or a collection by name. */

/** @import {IconName} from "./icons.js" */
import { fill, h } from "../lib/dom.js";
import { collectionHref, href } from "../lib/router.js";
import { fetchStatus } from "../lib/status.js";
import { latest } from "../lib/tasks.js";
import { form, input } from "./controls.js";
import { openDialog } from "./dialog.js";
import { icon } from "./icons.js";
import { reportFailure } from "./toast.js";

const MATCHES_MAX = 10;

/** @param {[path: string, title: string, icon: IconName, privilege?: string][]} sections */
export function openPalette(sections) {
  const pages = sections.map(([path, title, symbol]) => ({ title, symbol, note: "", link: href([path]) }));
  const list = h("nav", { class: "places", "aria-label": "Matches", onclick: () => dialog.close() });
  const box = input({ "aria-label": "Name", placeholder: "Collection or page", oninput: () => find() });
  const closed = new AbortController();
  const nextSignal = latest(closed.signal);
  let finding = Promise.resolve();

  /** @param {typeof pages} places */
  function show(places) {
    const links = places
      .slice(0, MATCHES_MAX)
      .map(({ title, symbol, note, link }) => h("a", { href: link }, icon(symbol), title, h("small", "", note)));
    fill(list, links.length ? links : h("p", "muted", "Nothing has that name."));
  }

  async function showMatches() {
    const nameContains = box.value.trim().toLowerCase();
    const places = pages.filter(({ title }) => title.toLowerCase().includes(nameContains));
    if (places.length) show(places);
    const { collections } = await fetchStatus({ nameContains, orderBy: "name", limit: MATCHES_MAX }, nextSignal());
    for (const { database, name } of collections) {
      const link = collectionHref({ dbName: database, collectionName: name });
      places.push({ title: name, symbol: "collections", note: database, link });
    }
    show(places);
  }

  function find() {
    finding = showMatches().catch(reportFailure);
  }

  async function openFirst() {
    await finding;
    list.querySelector("a")?.click();
  }

  const body = form("dialog-body", openFirst, box, list);
  const dialog = openDialog("Go to", "palette", body);
  dialog.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    /** @type {HTMLElement[]} */
    const stops = [box, ...list.querySelectorAll("a")];
    stops.at((stops.findIndex((one) => one.matches(":focus")) + step) % stops.length)?.focus();
  });
  dialog.addEventListener("close", () => closed.abort());
  find();
}
