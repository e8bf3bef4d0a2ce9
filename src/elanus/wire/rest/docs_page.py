"""An interactive page for the REST API at `/docs`. It is a single file with no external resources."""

from __future__ import annotations

from typing import Final

PAGE: Final = b"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Elanus: REST API</title>
<style>
body { font: 16px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 60rem; padding: 0 1rem; }
select, textarea, button { font: inherit; } textarea { width: 100%; height: 14rem; font-family: monospace; }
pre { background: #f4f4f4; padding: 1rem; overflow: auto; } label { display: block; margin-top: 1rem; }
</style></head><body>
<h1>Elanus: REST API</h1>
<p>The whole document: <a href="openapi.json">openapi.json</a></p>
<label for="path">Call</label> <select id="path"></select>
<label for="body">Body</label> <textarea id="body" spellcheck="false"></textarea>
<p><button id="send">Send</button></p>
<pre id="answer" aria-live="polite"></pre>
<script>
const [path, body, answer] = ["path", "body", "answer"].map(id => document.getElementById(id));
let api;
const resolve = schema => schema.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : schema;
const example = schema => {
  schema = resolve(schema);
  if (schema.default !== undefined) return schema.default;
  if (schema.anyOf) return example(schema.anyOf[0]);
  if (schema.type === "object") return Object.fromEntries(
    (schema.required || []).map(name => [name, example(schema.properties[name])]));
  return { string: "", integer: 0, number: 0, boolean: false, array: [] }[schema.type] ?? null;
};
const fill = () => {
  const schema = api.paths[path.value].post.requestBody.content["application/json"].schema;
  body.value = JSON.stringify(example(schema), null, 2);
};
fetch("openapi.json").then(found => found.json()).then(found => {
  api = found;
  for (const name of Object.keys(api.paths)) path.add(new Option(name));
  fill();
});
path.onchange = fill;
document.getElementById("send").onclick = async () => {
  const sent = await fetch(path.value, {
    method: "POST", headers: { "Content-Type": "application/json" }, body: body.value });
  const text = await sent.text();
  try { answer.textContent = JSON.stringify(JSON.parse(text), null, 2); } catch { answer.textContent = text; }
};
</script></body></html>
"""
POLICY: Final = b"default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'"
"""Content Security Policy: the page may run its own script and call this server, and nothing else."""
