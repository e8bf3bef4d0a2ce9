/** Tells the user who drops a document which command imports it. */

/** @import {Target} from "../../lib/schema.js" */
import { codeBlock, notice } from "../../components/blocks.js";
import { ROOT } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { server } from "../../lib/session.js";

/** Without `.txt`, which may be a table. */
const DOCUMENT_NAME = /\.(pdf|md|markdown|mdx|rst|html?|xhtml|doc[xm]?|pptx?|od[tp]|rtf|epub|eml|ipynb)$/i;

/** @param {File} file */
export const isDocument = (file) => DOCUMENT_NAME.test(file.name);

/** @param {string} word Return it as one argument of a shell's command. */
function quote(word) {
  return /^[\w./:-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/**
 * @param {File} file
 * @param {Target} target
 */
export function documentAdvice(file, { dbName, collectionName }) {
  const path = file.name.startsWith("-") ? `./${file.name}` : file.name;
  const words = ["elanus", "import", path, "--to", server.login === "token" ? "PATH/TO/STORE" : ROOT.origin];
  if (server.login === "password") words.push("--token", "USER:PASSWORD");
  if (dbName !== "default") words.push("--database", dbName);
  if (collectionName) words.push("--into", collectionName);
  const advice = "This page imports tables. To split a document, or a folder of them, into searchable passages, run:";
  return [
    notice("info", h("strong", "", `${file.name} is a document`), h("p", "", advice)),
    codeBlock(words.map(quote).join(" ")),
  ];
}
