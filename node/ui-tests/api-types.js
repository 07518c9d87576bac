// Prints the schemas of docs/openapi.json as the TypeScript namespace `Api`, so that tsc checks the use of responses.

import { readFileSync } from "node:fs";

/** @param {any} schema @returns {string} */
function type(schema) {
  if (schema === true) return "unknown";
  if (schema.$ref) return schema.$ref.split("/").pop();
  if ("const" in schema) return JSON.stringify(schema.const);
  if (schema.enum) return schema.enum.map((/** @type {unknown} */ value) => JSON.stringify(value)).join(" | ");
  if (schema.anyOf ?? schema.oneOf) return (schema.anyOf ?? schema.oneOf).map(type).join(" | ");
  if (schema.allOf) return schema.allOf.map(type).join(" & ");
  if (Array.isArray(schema.type))
    return schema.type.map((/** @type {string} */ one) => type({ ...schema, type: one })).join(" | ");
  switch (schema.type) {
    case "integer":
      return "number";
    case "array":
      return schema.prefixItems
        ? `[${schema.prefixItems.map(type).join(", ")}]`
        : `Array<${type(schema.items ?? true)}>`;
    case "object": {
      if (!schema.properties) return `Record<string, ${type(schema.additionalProperties || true)}>`;
      const field = (/** @type {[string, unknown]} */ [name, value]) =>
        `${JSON.stringify(name)}${schema.required?.includes(name) ? "" : "?"}: ${type(value)}`;
      return `{ ${Object.entries(schema.properties).map(field).join("; ")} }`;
    }
    default:
      return schema.type ?? "unknown";
  }
}

const { schemas } = JSON.parse(readFileSync(new URL("../../docs/openapi.json", import.meta.url), "utf8")).components;
const types = Object.entries(schemas).map(([name, schema]) => `  type ${name} = ${type(schema)};\n`);
console.log(`declare namespace Api {\n${types.join("")}}`);
