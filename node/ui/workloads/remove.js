// Confirms the removal of an object, and lists its users first.

import { api } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { listed, sentence } from "../core/format.js";
import { notice, prose } from "../core/states.js";

/**
 * @param {object} options
 * @param {Api.ObjectKind} options.kind
 * @param {string} options.name
 * @param {string} [options.id] Identifies the object if its name may be ambiguous.
 * @param {string} options.effect What the removal does.
 * @param {(force: boolean) => Promise<unknown>} options.remove `force` is set if the user has seen that it is in use.
 * @returns {Promise<string | undefined>} A message, or `undefined` if the user cancelled.
 */
export async function confirmRemoval({ kind, name, id = name, effect, remove }) {
  /** @type {Api.Dependents} */
  const { dependents, warnings } = await api.get("/v1/dependents", { query: { kind, name: id } });
  const users = dependents.map((one) => (one.through ? `${one.name} (${one.through})` : one.name));
  return formDialog({
    title: `Remove the ${kind} ${name}?`,
    body: [
      h("p", null, prose(effect)),
      users.length > 0 && notice("warn", "It is in use by", listed(users, 20)),
      warnings?.map((warning) => notice("warn", sentence(warning))),
    ],
    confirm: users.length ? "Remove anyway" : "Remove",
    danger: true,
    submit: async () => {
      await remove(users.length > 0);
      return `Removed the ${kind} ${name}`;
    },
  });
}
