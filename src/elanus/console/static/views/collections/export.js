/** The dialog that downloads a collection's rows. */

/** @import {Collection} from "../../lib/schema.js" */
import { checkbox, labelled, select } from "../../components/controls.js";
import { openForm } from "../../components/dialog.js";
import { filterBox } from "../../components/filter_box.js";
import { fetchFile, messageOf } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { isFilterError } from "../../lib/filter_errors.js";
import { bytes } from "../../lib/format.js";
import { scalarOutputs } from "../../lib/schema.js";

const DOWNLOAD_MS_MAX = 60_000;

/**
 * @param {Collection} collection
 * @param {string} initialFilter
 */
export function openExport(collection, initialFilter) {
  const format = select([
    ["parquet", "Parquet"],
    ["jsonl", "JSON Lines"],
    ["csv", "CSV"],
  ]);
  const filter = filterBox(collection, initialFilter);
  const vectors = checkbox("Include vectors", true);
  const limit = h("p", "muted", "For more than 128 MiB, use the command ", h("code", "", "elanus export"), ".");
  openForm({
    title: `Export ${collection.target.collectionName}`,
    kind: "roomy",
    content: [labelled("Format", format), filter.element, vectors.element, limit],
    submit: "Download",
    async action() {
      const outputFields = vectors.control.checked ? [] : scalarOutputs(collection);
      const body = { ...collection.target, format: format.value, filter: filter.value(), outputFields };
      filter.setError("");
      const file = await fetchFile("elanus/files/export", body).catch((error) => {
        if (!body.filter || !isFilterError(messageOf(error))) throw error;
        filter.setError(messageOf(error));
        throw new Error("Correct the filter, and try again.");
      });
      const link = h("a", { href: URL.createObjectURL(file), download: `${body.collectionName}.${body.format}` });
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), DOWNLOAD_MS_MAX);
      return `Exported ${bytes(file.size)}`;
    },
    after() {},
  });
}
