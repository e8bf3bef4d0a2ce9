/** The controls that define one field, for a new collection or a new field. */

import { checkbox, input, select } from "../../components/controls.js";
import { fill, h } from "../../lib/dom.js";

const SCALARS = ["Int64", "Int32", "Int16", "Int8", "Double", "Float", "Bool", "VarChar"];
const VECTORS = ["FloatVector", "Float16Vector", "BFloat16Vector", "Int8Vector", "BinaryVector", "SparseFloatVector"];
const TYPES = [...SCALARS, "Text", "JSON", "Array", "Timestamptz", "Geometry", ...VECTORS];
const LENGTH_MAX = 65_535;
const CAPACITY_MAX = 4096;

/**
 * @param {string} initialName
 * @param {string} initialType
 * @param {{isKey?: boolean, offersSearch?: boolean}} [role] `offersSearch` adds a choice of full-text search.
 */
export function fieldEditor(initialName, initialType, { isKey = false, offersSearch = false } = {}) {
  const name = input({ value: initialName, required: true, "aria-label": "Field name", placeholder: "Name" });
  const type = select(isKey ? ["Int64", "VarChar"] : TYPES, initialType, { "aria-label": "Type", onchange: update });
  const dimensions = input({ type: "number", min: 2, max: 32_768, value: 384, required: true });
  const element = select(SCALARS, "VarChar", { "aria-label": "Element type" });
  const auto = checkbox("Generate keys");
  const search = checkbox("Full-text search");
  const options = h("div", "row");
  const hasDimensions = () => VECTORS.includes(type.value) && type.value !== "SparseFloatVector";
  const canSearch = () => offersSearch && ["VarChar", "Text"].includes(type.value);

  function update() {
    const sized = hasDimensions() && h("label", "inline", dimensions, "dimensions");
    const elements = type.value === "Array" && h("label", "inline", "of", element);
    fill(options, isKey && auto.element, sized, elements, canSearch() && search.element);
  }

  update();
  const isSearched = () => canSearch() && search.control.checked;
  return {
    cells: [name, type, options],
    isSearched,
    /** Return the field as the REST API takes it. */
    body() {
      const isArray = type.value === "Array";
      const elementTypeParams = {
        dim: hasDimensions() ? dimensions.valueAsNumber : undefined,
        max_length: (isArray ? element : type).value === "VarChar" ? LENGTH_MAX : undefined,
        max_capacity: isArray ? CAPACITY_MAX : undefined,
        enable_analyzer: isSearched() || undefined,
      };
      return {
        fieldName: name.value.trim(),
        dataType: type.value,
        elementDataType: isArray ? element.value : undefined,
        elementTypeParams,
        isPrimary: isKey,
        autoID: isKey && auto.control.checked,
        nullable: !isKey && !isSearched() && !VECTORS.includes(type.value),
      };
    },
  };
}

/**
 * Return the metrics for a vector type, the usual one first.
 * @param {string} type
 */
export function metricsFor(type) {
  if (type === "BinaryVector") return ["HAMMING", "JACCARD"];
  return type === "SparseFloatVector" ? ["IP"] : ["COSINE", "L2", "IP"];
}
