/** The overview's list of the largest collections. */

/** @import {CollectionStatus, Status} from "../../lib/status.js" */
import { card, table } from "../../components/blocks.js";
import { call } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { count, counted, sentenceCase } from "../../lib/format.js";
import { collectionHref, navigate } from "../../lib/router.js";

const SHOWN_MAX = 6;
/** Ordering many collections costs more than the totals, so the list is fetched this seldom unless one comes or goes. */
const REFRESH_MS = 10_000;

/** @param {CollectionStatus} collection */
const linkTo = (collection) => collectionHref({ dbName: collection.database, collectionName: collection.name });

export function collectionsCard() {
  const element = h("div", { hidden: true });
  let fetched = { total: 0, atMs: 0 };

  /**
   * @param {Status} status The newest one, without collections.
   * @param {AbortSignal} signal
   */
  async function refresh({ totals, atMs }, signal) {
    if (totals.collections === fetched.total && (!fetched.total || atMs < fetched.atMs + REFRESH_MS)) return;
    /** @type {Status} */
    const { collections } = await call(
      "elanus/status",
      { orderBy: "rows", descending: true, limit: SHOWN_MAX },
      { signal },
    );
    fetched = { total: totals.collections, atMs };
    element.hidden = !collections.length;
    const list = listCard(collections, totals.collections);
    if (list.textContent !== element.textContent) fill(element, list); // Otherwise a link keeps the focus.
  }

  return { element, refresh };
}

/**
 * @param {CollectionStatus[]} collections
 * @param {number} total
 */
function listCard(collections, total) {
  const hasDatabases = collections.some(({ database }) => database !== "default");
  const list = table(
    "Largest collections",
    [
      { title: "Name", cell: (one) => h("a", { class: "strong", href: linkTo(one) }, one.name) },
      hasDatabases && { title: "Database", cell: (one) => one.database },
      { title: "State", cell: (one) => sentenceCase(one.state) },
      { title: "Rows", note: "estimated", cell: (one) => count(one.rows), kind: "number" },
    ],
    collections,
    (one) => navigate(linkTo(one)),
  );
  const all = total > collections.length && h("a", { href: "#/collections" }, `All ${counted(total, "collection")}`);
  return card("Collections", all, list);
}
