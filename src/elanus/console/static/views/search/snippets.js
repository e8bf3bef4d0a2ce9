/** Writes a search request as Python and as a curl command. */

/** @import {Request} from "./request.js" */
import { ROOT, urlOf } from "../../lib/api.js";
import { stringify } from "../../lib/json.js";
import { server } from "../../lib/session.js";

/** An embedded store has no address of its own, so its curl command is for `elanus serve` on the same directory. */
const SERVED = "http://127.0.0.1:19530/";

/**
 * @param {unknown} value
 * @returns {string}
 */
function literal(value) {
  if (typeof value === "boolean") return value ? "True" : "False";
  if (value === null) return "None";
  if (Array.isArray(value)) return `[${value.map(literal).join(", ")}]`;
  if (typeof value !== "object") return stringify(value);
  const members = Object.entries(value).map(
    ([name, member]) => `${/^\d+$/.test(name) ? name : literal(name)}: ${literal(member)}`,
  );
  return `{${members.join(", ")}}`;
}

/** @param {Record<string, unknown>} values Return keyword arguments, without those that are undefined. */
function keywords(values) {
  return Object.entries(values).flatMap(([name, value]) => (value === undefined ? [] : [`${name}=${literal(value)}`]));
}

/** @param {Request} request */
export function asPython({ route, body }) {
  const options = keywords({
    token: server.login === "password" ? "USER:PASSWORD" : undefined,
    db_name: body.dbName === "default" ? undefined : body.dbName,
  });
  const place = literal(server.login === "token" ? "PATH/TO/STORE" : ROOT.origin);
  const isHybrid = route === "hybrid_search";
  const ranker = body.rerank?.strategy === "weighted" ? "WeightedRanker" : "RRFRanker";
  /** @type {any[]} */
  const searches = body.search ?? [body];
  const requests = searches.map((one, index) => {
    const named = keywords({
      anns_field: one.annsField,
      param: one.searchParams ?? {},
      limit: one.limit,
      expr: one.filter,
    });
    return `    AnnSearchRequest([query_${index + 1}], ${named.join(", ")}),`;
  });
  const { weights = [], norm_score } = body.rerank?.params ?? {};
  const own = isHybrid
    ? ["requests", `${ranker}(${[...weights, ...keywords({ norm_score })].join(", ")})`]
    : ["[query_1]", ...keywords({ anns_field: body.annsField, filter: body.filter, search_params: body.searchParams })];
  const all = [
    literal(body.collectionName),
    ...own,
    ...keywords({ limit: body.limit, output_fields: body.outputFields }),
    ...keywords({ rls_principal: body.rlsPrincipal, skip_rls: body.skipRls }),
  ];
  return [
    "import elanus",
    ...(isHybrid ? [`from pymilvus import AnnSearchRequest, ${ranker}`] : []),
    "",
    `client = elanus.connect(${[place, ...options].join(", ")})`,
    ...searches.map((one, index) => `query_${index + 1} = ${literal(one.data[0])}`),
    ...(isHybrid ? ["requests = [", ...requests, "]"] : []),
    `hits = client.${route}(`,
    ...all.map((argument) => `    ${argument},`),
    ")[0]",
  ].join("\n");
}

/** @param {Request} request */
export function asCurl({ route, body }) {
  const url = urlOf(`entities/${route}`).href;
  const { highlighter, ...rest } = body;
  const members = Object.entries(rest).filter(([, value]) => value !== undefined);
  const json = `{\n${members.map(([name, value]) => `    "${name}": ${stringify(value)}`).join(",\n")}\n  }`;
  const lines = [
    `curl ${server.login === "token" ? url.replace(ROOT.href, SERVED) : url}`,
    ...(server.login === "password" ? ["-H 'Authorization: Bearer USER:PASSWORD'"] : []),
    `-d '${json.replaceAll("'", "'\\''")}'`,
  ];
  return (
    (server.login === "token" ? "# With `elanus serve --data PATH/TO/STORE` running:\n" : "") + lines.join(" \\\n  ")
  );
}
