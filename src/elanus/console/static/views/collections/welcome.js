/** What an empty store offers: the demo data, a file, or a new collection. */

/** @import {Child} from "../../lib/dom.js" */
import { empty } from "../../components/blocks.js";
import { button } from "../../components/controls.js";
import { call, LONG_TIMEOUT_S } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { collectionHref, navigate } from "../../lib/router.js";
import { openCreateCollection } from "./create.js";

/** @param {string[]} databases Those in which the user may create a collection. */
export function welcome(databases) {
  if (!databases.length) {
    const advice = "Ask an administrator for access to a collection.";
    return h("div", "card", empty("collections", "No collections that you can see", advice));
  }
  /** @type {(title: string, text: string, action: Child) => HTMLElement} */
  const option = (title, text, action) => h("div", "", h("h3", "", title), h("p", "muted", text), action);
  const demo = button("Load the demo data", () => loadDemo(databases[0]), { kind: "primary", icon: "play" });
  const file = h("a", { class: "button", href: "#/import" }, "Import a file");
  const options = [
    option("Try it", "7,000 Debian packages with embeddings and a full-text index, ready to search.", demo),
    option("Bring your data", "Drop a CSV, JSON, Parquet or Excel file anywhere on this page.", file),
    option(
      "Start empty",
      "Define a schema, and fill it from any Milvus client.",
      button("New collection", () => openCreateCollection(databases)),
    ),
  ];
  return h("section", "card welcome", h("h2", "", "This store has no collections yet"), h("div", "options", options));
}

/** @param {string} dbName */
export async function loadDemo(dbName) {
  const { collectionName } = await call("elanus/demo/load", { dbName }, { timeoutS: LONG_TIMEOUT_S });
  const query = { q: "chess game with a strong computer opponent" };
  navigate(collectionHref({ dbName, collectionName }, "search", query));
}
