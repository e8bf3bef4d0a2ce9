/** The editor of an import's proposed collection. */

import { table } from "../../components/blocks.js";
import { input, labelled, select } from "../../components/controls.js";
import { ControlError } from "../../components/problems.js";
import { plainText } from "../../components/values.js";
import { messageOf } from "../../lib/api.js";
import { h } from "../../lib/dom.js";

/**
 * @typedef {{type: string, from?: string, key?: boolean, auto?: boolean, nullable?: boolean, dim?: number, element?: string}} FieldProposal
 * @typedef {{collection: string, fields: Record<string, FieldProposal>, words: string, embed: string, analyzer: string, extra_words: Record<string, string[]>}} Proposal
 * @typedef {object} Review
 * @property {Proposal} proposal
 * @property {Record<string, string[]>} examples
 * @property {string[]} notes
 * @property {number} rowCount
 * @property {number | null} replacedCount
 * @property {number} faultCount
 * @property {string[]} faults
 * @property {string[]} analyzers
 * @property {Record<string, string>} suggestedAnalyzers
 * @property {string} guessedEncoding
 */

const SCALARS = [
  "VARCHAR",
  "TEXT",
  "INT64",
  "INT32",
  "INT16",
  "INT8",
  "DOUBLE",
  "FLOAT",
  "BOOL",
  "TIMESTAMPTZ",
  "JSON",
  "GEOMETRY",
];
const TEXTS = ["VARCHAR", "TEXT"];
const KEY_TYPES = ["INT64", "VARCHAR"];
const NAME = /^[A-Za-z_]\w{0,254}$/;
const NAME_FORM = "must have only ASCII letters, digits and underscores, and not begin with a digit";
const WITH_STRINGS = [...TEXTS, "JSON", "ARRAY"];
const MISSING_VALUE = /a value is required|the vector is missing/;
const DENSE = ["FLOAT_VECTOR", "FLOAT16_VECTOR", "BFLOAT16_VECTOR", "INT8_VECTOR"];

/**
 * Show a proposal. That for an existing collection follows its schema, so it cannot be edited.
 * @param {Review} review
 * @param {boolean} isFixed
 */
export function proposalEditor({ proposal, examples, analyzers, suggestedAnalyzers }, isFixed) {
  const name = input({ value: proposal.collection, required: true, disabled: isFixed });
  const rows = Object.entries(proposal.fields).map(([original, field]) => {
    const column = field.from || original;
    /** @type {(label: string, attributes: object) => HTMLInputElement} */
    const control = (label, attributes) =>
      input({ "aria-label": `${label} ${column}`, disabled: isFixed, ...attributes });
    const types = [...new Set([field.type, ...(field.auto ? [] : field.dim ? DENSE : SCALARS)])];
    return {
      original,
      field,
      column,
      included: control("Import", { type: "checkbox", checked: true }),
      name: control("Field name of", { value: original, required: true }),
      type: select(types, field.type, { "aria-label": `Type of ${column}`, disabled: isFixed }),
      key: control("Primary key:", { type: "radio", name: "key", checked: field.key }),
      nullable: control("Nullable:", { type: "checkbox", checked: field.nullable }),
    };
  });
  const texts = rows.filter(({ field }) => TEXTS.includes(field.type)).map((row) => row.original);
  const words = select([["", "None"], ...texts], proposal.words);
  const embed = select([["", "None"], ...texts], proposal.embed);
  const analyzer = select(analyzers, proposal.analyzer, { disabled: !proposal.words });
  const joined = [...(proposal.extra_words[proposal.words] ?? []), proposal.words];
  const joins = h("input", { type: "checkbox", checked: true });
  words.onchange = () => {
    joins.disabled = !words.value;
    analyzer.value = suggestedAnalyzers[words.value] ?? "standard";
    analyzer.disabled = !words.value;
  };
  const settings = [
    labelled("Collection", name),
    !isFixed && labelled("Full-text search on", words, "Ranked by BM25"),
    !isFixed && labelled("Analyzer", analyzer, "Splits the text into words"),
    !isFixed && labelled("Semantic search on", embed, "The server downloads a 90 MB model once"),
  ];
  /** @param {(typeof rows)[number]} row */
  const sample = ({ original }) => plainText((Object.hasOwn(examples, original) ? examples[original] : []).join(" · "));
  const fields = table(
    "Proposed fields",
    [
      { title: "Import", cell: (row) => row.included },
      { title: "Column", cell: (row) => (row.field.auto ? h("span", "null", "generated") : row.column) },
      { title: "Field", cell: (row) => row.name },
      { title: "Type", cell: ({ type, field }) => h("span", "inline", type, field.dim ?? field.element) },
      { title: "Key", cell: (row) => row.key },
      { title: "Nullable", cell: (row) => row.nullable },
      { title: "Examples", kind: "muted", cell: sample },
    ],
    rows,
  );

  /** @param {typeof rows} kept Throws a ControlError for a choice that no file could be imported with. */
  function check(kept) {
    /** @param {(typeof rows)[number]} row */
    const nameOf = (row) => row.name.value.trim();
    if (!NAME.test(name.value.trim())) throw new ControlError(name, `The collection's name ${NAME_FORM}.`);
    for (const row of kept.filter((one) => nameOf(one) !== one.original)) {
      const others = kept.filter((other) => other !== row);
      if (!NAME.test(nameOf(row))) throw new ControlError(row.name, `The field name of ${row.column} ${NAME_FORM}.`);
      if (others.map(nameOf).includes(nameOf(row))) {
        throw new ControlError(row.name, `Two fields have the name ${nameOf(row)}. Rename one.`);
      }
      if (others.some((other) => other.column === nameOf(row)) && others.map(nameOf).includes(row.column)) {
        const doubt = "A later import could not tell this file from an export, and would swap the values.";
        throw new ControlError(row.name, `${row.column} cannot swap its name with another column. ${doubt}`);
      }
    }
    for (const { key, included, type, column } of rows.filter((row) => row.key.checked)) {
      if (!included.checked)
        throw new ControlError(key, `The key ${column} is left out. Import it, or choose another.`);
      if (!KEY_TYPES.includes(type.value)) {
        throw new ControlError(type, `The key ${column} must have the type ${KEY_TYPES.join(" or ")}.`);
      }
    }
    for (const choice of [words, embed].filter((one) => one.value)) {
      if (!kept.some((row) => row.original === choice.value && TEXTS.includes(row.type.value))) {
        throw new ControlError(
          choice,
          `To search ${choice.value}, import it as ${TEXTS.join(" or ")}. Or choose None.`,
        );
      }
    }
  }

  /** @param {unknown} error Return the server's refusal as a ControlError, if a control can mend it. */
  function locate(error) {
    const message = messageOf(error);
    /** @param {string} text */
    const has = (text) => message.includes(text);
    /** @param {(typeof rows)[number]} row */
    const isMisnamed = ({ name: { value } }) =>
      has(`field name: ${value.trim()}. `) || has(` requires ${value.trim()}, `);
    const faulty = rows.find((row) => has(`, column ${row.column}: `));
    const control =
      (faulty && (MISSING_VALUE.test(message) && !faulty.key.checked ? faulty.nullable : faulty.type)) ??
      rows.find(isMisnamed)?.name ??
      rows.find((row) => row.key.checked && / repeats? the key /.test(message))?.key ??
      (has(" exists already") ? name : embed.value && /\bmodel/.test(message) && embed);
    return control && !isFixed ? new ControlError(control, message) : error;
  }

  /** @returns {Proposal} Throws a ControlError if it cannot be imported. */
  function value() {
    const kept = rows.filter((row) => row.included.checked && (row.key.checked || !row.field.auto));
    if (!isFixed) check(kept);
    /** @param {string} original */
    const renamed = (original) => kept.find((row) => row.original === original)?.name.value.trim() ?? "";
    const entries = kept.map(({ original, field, column, type, key, nullable }) => {
      const from = field.auto || renamed(original) === column ? "" : column;
      const isNewText = original === words.value && original !== proposal.words;
      const isRequired = key.checked || isNewText || original === embed.value;
      return [
        renamed(original),
        { ...field, from, type: type.value, key: key.checked, nullable: nullable.checked && !isRequired },
      ];
    });
    const withText = kept.filter((row) => joined.includes(row.original) && WITH_STRINGS.includes(row.type.value));
    const extras = withText.filter((row) => row.original !== words.value).map((row) => renamed(row.original));
    const isJoined = joins.checked && renamed(words.value) && extras.length > 0;
    return {
      ...proposal,
      extra_words: isJoined ? { [renamed(words.value)]: extras } : {},
      collection: name.value.trim(),
      fields: Object.fromEntries(entries),
      words: renamed(words.value),
      analyzer: analyzer.value,
      embed: renamed(embed.value),
    };
  }

  const joinLabel =
    joined.length > 1 && h("label", "checkbox", joins, `Find a row by any word of ${joined.join(", ")}`);
  return {
    element: h("div", "card", h("div", "card-body stack", h("div", "form-row", settings), joinLabel), fields),
    value,
    locate,
  };
}
