/** Prepares a file for a JSON request. */

import { bytes } from "../../lib/format.js";

/** Base64 adds a third, and a request may have 64 MiB. */
const CONTENT_BYTES_MAX = 47 * 2 ** 20;
const TEXT_FORMATS = /\.(csv|tsv|txt|json|jsonl|ndjson|geojson)$/i;

/**
 * Return the members of a request that carry the file. A text file that would not fit is compressed.
 * Throws an Error if the file is too large.
 * @param {File} file
 */
export async function encodeFile(file) {
  const isCompressed =
    file.size > CONTENT_BYTES_MAX && file.size < 8 * CONTENT_BYTES_MAX && TEXT_FORMATS.test(file.name);
  const blob = isCompressed
    ? await new Response(file.stream().pipeThrough(new CompressionStream("gzip"))).blob()
    : file;
  if (blob.size > CONTENT_BYTES_MAX) {
    throw new Error(
      `${file.name} has ${bytes(file.size)}, which is too much for a browser upload. Use “elanus import”.`,
    );
  }
  const reader = new FileReader();
  await new Promise((resolve, reject) => {
    reader.onload = resolve;
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(blob);
  });
  const url = String(reader.result);
  return { fileName: file.name + (isCompressed ? ".gz" : ""), content: url.slice(url.lastIndexOf(",") + 1) };
}
