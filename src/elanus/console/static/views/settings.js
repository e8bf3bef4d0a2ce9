/** The server's settings, and its log level. */

/** @import {Context} from "../lib/router.js" */
import { empty, forbidden, pageHeader, table } from "../components/blocks.js";
import { checkbox, input, select } from "../components/controls.js";
import { icon } from "../components/icons.js";
import { reportFailure, toast } from "../components/toast.js";
import { call } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { remember } from "../lib/router.js";

/** @typedef {{name: string, value: string, default: string, description: string}} Setting */

/** @param {Context} context */
export async function render({ can, query, signal }) {
  if (!can("MonitorServer"))
    return h("div", "page", pageHeader("Settings", null), h("div", "card", forbidden("MonitorServer")));
  /** @type {[{settings: Setting[]}, {level: string}]} */
  const [{ settings }, { level }] = await Promise.all([
    call("elanus/settings", {}, { signal }),
    call("elanus/log_level", {}, { signal }),
  ]);
  const box = input({ value: query.get("q"), "aria-label": "Find a setting", placeholder: "Find a setting" });
  const changed = checkbox("Only those that differ from the default", query.has("changed"));
  const list = h("div", "card");

  function show() {
    const wanted = box.value.trim().toLowerCase();
    const found = settings.filter(
      (one) =>
        `${one.name} ${one.description}`.toLowerCase().includes(wanted) &&
        !(changed.control.checked && one.value === one.default),
    );
    const rows = table(
      "Settings",
      [
        { title: "Name", cell: (one) => h("code", "strong", one.name) },
        { title: "Value", kind: "wrap", cell: valueCell },
        {
          title: "Description",
          kind: "wrap muted detail",
          cell: (one) => one.description.split("`").map((part, index) => (index % 2 ? h("code", "", part) : part)),
        },
      ],
      found,
    );
    fill(list, found.length ? rows : empty("search", "No setting matches", "Try another word."));
    if (list.isConnected) remember({ q: box.value, changed: changed.control.checked }, "replaceState");
  }

  let accepted = level;
  async function onchange() {
    try {
      ({ level: accepted } = await call("elanus/log_level", { level: levels.value }));
      toast(`The log level is ${accepted} until the next restart`);
    } catch (error) {
      levels.value = accepted;
      reportFailure(error);
    }
  }
  const levels = select(["debug", "info", "warning", "error"], level, { disabled: !can("ConfigureServer"), onchange });
  show();
  const subtitle = "Read at startup from the configuration file, ELANUS_* variables and flags";
  const tools = h(
    "div",
    { class: "row", oninput: show },
    h("div", "with-icon finder", icon("search"), box),
    changed.element,
  );
  return h("div", "page", pageHeader("Settings", subtitle, h("label", "inline", "Log level", levels)), tools, list);
}

/** @param {Setting} setting */
function valueCell({ value, default: preset }) {
  if (value === preset) return value ? h("code", "", value) : h("span", "null", "empty");
  return [h("code", "changed", value || "empty"), h("small", "block", `Default: ${preset || "empty"}`)];
}
