/** Line icons on a 16-unit grid. */

import { svg } from "../lib/dom.js";

const PATHS = {
  overview: "M1.5 8.5h2.8L6 3.5l3.6 9 1.9-4h3",
  collections: "M8 2 2 5l6 3 6-3zM2 8.2l6 3 6-3M2 11.3l6 3 6-3",
  slow: "M8 14.5a5.5 5.5 0 1 0 0-11 5.5 5.5 0 0 0 0 11zM8 6.2V9l1.8 1.3M6.3 1.5h3.4",
  recall: "M8 14a6 6 0 1 0 0-12 6 6 0 0 0 0 12zM8 11a3 3 0 1 0 0-6 3 3 0 0 0 0 6zM8 8h.01",
  users:
    "M6 7.5a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5zM1.5 13.5c0-4.7 9-4.7 9 0M10.8 2.8a2.5 2.5 0 0 1 0 4.4M14.5 13.5c0-1.7-.8-2.7-2-3.2",
  settings: "M2 4.5h6.5M12 4.5h2M2 11.5h2M7.5 11.5H14M10.2 2.7v3.6M5.8 9.7v3.6",
  search: "M7 12A5 5 0 1 0 7 2a5 5 0 0 0 0 10zM10.7 10.7 14 14",
  data: "M2 3h12v10H2zM2 6.5h12M6.5 6.5V13",
  map: "M3.5 5h.01M6 3h.01M6 6.5h.01M11 4h.01M13 6.5h.01M4.5 12h.01M8.5 10.5h.01M11 13h.01M12 10h.01",
  schema: "M5.5 2.5C3 2.5 5 8 2 8c3 0 1 5.5 3.5 5.5M10.5 2.5C13 2.5 11 8 14 8c-3 0-1 5.5-3.5 5.5",
  segments: "M2 2.5h7v5H2zM11 2.5h3v5h-3zM2 9.5h3.5v4H2zM7.5 9.5H14v4H7.5z",
  policies: "M8 1.8 2.8 3.6v4c0 3 2 5.4 5.2 6.6 3.2-1.2 5.2-3.6 5.2-6.6v-4z",
  filter: "M2 4h12M4.5 8h7M6.8 12h2.4",
  plus: "M8 3v10M3 8h10",
  minus: "M3 8h10",
  close: "m4 4 8 8M12 4l-8 8",
  check: "m3 8.5 3.3 3.3L13 4.5",
  upload: "M8 10.5v-8M4.8 5.5 8 2.3l3.2 3.2M2.5 10.5v3h11v-3",
  download: "M8 2.5v8M4.8 7.5 8 10.7l3.2-3.2M2.5 10.5v3h11v-3",
  trash: "M2.5 4.5h11M6 4.5v-2h4v2M4 4.5l.6 9h6.8l.6-9",
  edit: "m2.5 13.5.6-3 7.7-7.7 2.4 2.4-7.7 7.7zM9.3 4.3l2.4 2.4",
  copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
  more: "M3.5 8h.01M8 8h.01M12.5 8h.01",
  left: "M10 3.5 5.5 8l4.5 4.5",
  right: "M6 3.5 10.5 8 6 12.5",
  up: "M8 13V3.5M4.5 7 8 3.5 11.5 7",
  down: "M8 3v9.5M4.5 9 8 12.5 11.5 9",
  warning: "M8 2.2 1.6 13.5h12.8zM8 6.5v3.2M8 11.6h.01",
  info: "M8 14A6 6 0 1 0 8 2a6 6 0 0 0 0 12zM8 7.5V11M8 5.2h.01",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  theme: "M13.5 9.5A5.8 5.8 0 0 1 6.5 2.5a5.8 5.8 0 1 0 7 7z",
  leave: "M6.5 2.5h-4v11h4M10.5 5l3 3-3 3M13.5 8h-7",
  compare: "M2 3h12v10H2zM8 3v10",
  select: "M2 4V2h2M7 2h1.5M11.5 2h2v2M2 7v1.5M2 11.5v2h2M7.5 7.5l2.3 7 1.3-3.4 3.4-1.3z",
  fit: "M9.5 2.5h4v4M13.5 2.5 9.5 6.5M6.5 13.5h-4v-4M2.5 13.5l4-4",
  again: "M13.5 8A5.5 5.5 0 1 1 11.8 4l1.7 1.6M13.5 2.2v3.4h-3.4",
  play: "M4.5 2.8v10.4L13 8z",
  book: "M8 4c-1.5-1.3-4-1.3-6-1v9.5c2-.3 4.5-.3 6 1 1.5-1.3 4-1.3 6-1V3c-2-.3-4.5-.3-6 1zv9.5",
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export function icon(name) {
  const attributes = { class: `icon icon-${name}`, viewBox: "0 0 16 16", "aria-hidden": "true" };
  return svg("svg", attributes, svg("path", { d: PATHS[name] }));
}
