/** Imports a file: choose it, review the proposed collection, and watch the rows arrive. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Target} from "../../lib/schema.js" */
/** @import {Review} from "./proposal.js" */
import { empty, forbidden, loading, notice, pageHeader, progress } from "../../components/blocks.js";
import { button, checkbox, form, input, labelled, select, whileBusy } from "../../components/controls.js";
import { showProblem } from "../../components/problems.js";
import { toast } from "../../components/toast.js";
import { call, isAbort, LONG_TIMEOUT_S, messageOf } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { bytes, count, counted, sum } from "../../lib/format.js";
import { viewerOf } from "../../lib/principal.js";
import { collectionHref, href, navigate } from "../../lib/router.js";
import { databasesWith, rightsOn } from "../../lib/session.js";
import { latest, poll } from "../../lib/tasks.js";
import { documentAdvice, isDocument } from "./documents.js";
import { takeDroppedFile } from "./drop.js";
import { proposalEditor } from "./proposal.js";
import { encodeFile } from "./upload.js";

/** @param {Context} context */
export async function render({ query, signal }) {
  const creatable = query.has("into") ? [] : await databasesWith("CreateCollection", signal);
  const scope = { dbName: query.get("db") ?? creatable[0] ?? "default", collectionName: query.get("into") ?? "" };
  const privilege = scope.collectionName ? "Insert" : "CreateCollection";
  const title = scope.collectionName ? `Import into ${scope.collectionName}` : "Import a file";
  if (!(await rightsOn(scope, signal)).can(privilege))
    return h("div", "page", pageHeader(title, null), forbidden(privilege));

  const nextSignal = latest(signal);
  const content = h("div", "stack");
  const subtitle = h("span", "", "Nothing is written until you confirm.");
  const picker = h("input", { type: "file", hidden: true, onchange: () => picker.files?.[0] && read(picker.files[0]) });
  const choose = () => {
    picker.value = "";
    picker.click();
  };
  const reading = readingOptions();

  /** @param {File} file */
  async function read(file) {
    const again = button("Read again", () => read(file));
    const options = h(
      "details",
      "disclosure",
      h("summary", "", "Reading options"),
      h("div", "form-row", reading.fields, again),
    );
    const other = button("Choose another file", choose);
    fill(subtitle, `${file.name} · ${bytes(file.size)}`);
    if (isDocument(file)) {
      nextSignal();
      return fill(content, documentAdvice(file, scope), h("div", "row", other));
    }
    fill(content, loading("Reading every row to find the types…"));
    try {
      const request = { ...scope, ...viewerOf(scope), ...reading.value(), ...(await encodeFile(file)) };
      const review = await call("elanus/files/propose", request, { signal: nextSignal(), timeoutS: LONG_TIMEOUT_S });
      const confirmed = { ...request, encoding: review.guessedEncoding || request.encoding };
      fill(content, reviewForm(confirmed, review, signal, other), options);
    } catch (error) {
      options.open = true;
      if (!isAbort(error)) fill(content, notice("bad", messageOf(error)), options, h("div", "row", other));
    }
  }

  const formats =
    "CSV, JSON, JSON Lines, Parquet, Arrow, Excel, NumPy, fvecs or HDF5. Types, keys and vectors are detected.";
  const dropped = takeDroppedFile();
  if (dropped) read(dropped);
  else
    fill(
      content,
      h(
        "div",
        "drop-zone",
        empty("upload", "Drop a file here", formats, button("Choose a file", choose, { kind: "primary" })),
      ),
    );
  const databases = select(creatable, scope.dbName);
  databases.onchange = () => navigate(href(["import"], { db: databases.value }));
  const target = creatable.some((name) => name !== "default") && h("label", "inline", "Database", databases);
  return h("div", "page", pageHeader(title, subtitle, target), picker, content);
}

function readingOptions() {
  const key = input({ placeholder: "Detect" });
  const encoding = input({ placeholder: "UTF-8" });
  const sheet = input({ placeholder: "Detect" });
  const header = input({ placeholder: "Detect" });
  const separator = input({ placeholder: "Detect", maxlength: 1 });
  const decimal = select([
    ["", "Detect"],
    [".", "1.5"],
    [",", "1,5"],
  ]);
  const dates = select([["", "Detect"], "day-first", "month-first"]);
  return {
    fields: [
      labelled("Key column", key),
      labelled("Encoding", encoding),
      labelled("Sheet", sheet),
      labelled("Header line", header),
      labelled("Separator", separator),
      labelled("Decimal mark", decimal),
      labelled("Dates", dates),
    ],
    value: () => ({
      key: key.value,
      encoding: encoding.value,
      sheet: sheet.value,
      header: header.value,
      separator: separator.value,
      decimal: decimal.value,
      dates: dates.value,
    }),
  };
}

/**
 * @param {Target} request The request that led to the review.
 * @param {Review} review
 * @param {AbortSignal} signal
 * @param {HTMLElement} cancel
 */
function reviewForm(request, review, signal, cancel) {
  const editor = proposalEditor(review, request.collectionName !== "");
  const skip = checkbox("Skip invalid rows");
  const outcome = h("div");
  const submit = h("button", "button primary", `Import ${counted(review.rowCount, "row")}`);
  const run = async () => {
    const running = new AbortController();
    try {
      const proposal = editor.value();
      const target = { dbName: request.dbName, collectionName: proposal.collection };
      fill(outcome, await importProgress(target, review.rowCount, AbortSignal.any([signal, running.signal])));
      const body = { ...request, proposal, skipBad: skip.control.checked };
      const summary = await call("elanus/files/import", body, { timeoutS: LONG_TIMEOUT_S }).catch((error) => {
        throw editor.locate(error);
      });
      toast(describeResult(summary));
      if (!signal.aborted) navigate(collectionHref(target));
    } catch (error) {
      showProblem(outcome, error);
      if (signal.aborted) toast(messageOf(error), "warning");
    } finally {
      running.abort();
    }
  };
  const invalid = h("strong", "", `${counted(review.faultCount, "row")} cannot be imported`);
  return form(
    "stack",
    () => whileBusy(submit, run),
    review.notes.length > 0 && notice("info", review.notes.join("\n")),
    review.faultCount > 0 && notice("warn", invalid, h("p", "", review.faults.join("\n"))),
    request.collectionName !== "" && effectNotice(review),
    editor.element,
    outcome,
    h("div", "row", submit, cancel, skip.element),
  );
}

/** @param {Review} review Say what the import would do to an existing collection. */
function effectNotice({ rowCount, replacedCount }) {
  if (replacedCount === null)
    return notice("warn", "Stored rows with the same keys are replaced. They cannot be counted.");
  const text = `This adds ${counted(rowCount - replacedCount, "row")} and replaces ${count(replacedCount)}.`;
  return notice(replacedCount ? "warn" : "info", text);
}

/** @param {{rowCount: number, addedCount: number | null, replacedCount: number | null, skippedCount: number}} summary */
function describeResult({ rowCount, addedCount, replacedCount, skippedCount }) {
  const effect =
    addedCount === null ? "added or replaced" : `${count(addedCount)} added, ${count(replacedCount ?? 0)} replaced`;
  const skipped = skippedCount ? ` Skipped ${count(skippedCount)}.` : "";
  return `Imported ${counted(rowCount, "row")}: ${effect}.${skipped}`;
}

/**
 * Return a progress bar that follows the collection's row count, which every proxy of a cluster knows.
 * @param {Target} target
 * @param {number} expected
 * @param {AbortSignal} signal
 */
async function importProgress(target, expected, signal) {
  const { can } = await rightsOn(target, signal);
  /** @param {AbortSignal} signal */
  const stored = async (signal) => {
    if (!can("GetStatistics") || !(await call("collections/has", target, { signal })).has) return 0;
    /** @type {{segments: {rows: number}[]}} */
    const { segments } = await call("elanus/segments", target, { signal });
    return sum(segments.map((segment) => segment.rows));
  };
  const before = await stored(signal).catch(() => 0); // The import itself says what is wrong with a name.
  const bar = progress("Import", null);
  const text = h("span", "muted", "Checking the rows…");
  /** @param {AbortSignal} step */
  const update = async (step) => {
    const written = Math.min(expected, (await stored(step)) - before);
    if (written <= 0) return;
    bar.value = written / expected;
    fill(text, `${count(written)} of ${counted(expected, "row")}`);
  };
  poll(signal, 400, update, () => fill(text, "Importing…"));
  return h("div", "stack tight", bar, text);
}
