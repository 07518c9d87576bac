// The card about the cluster's floating addresses. It is absent while there is none.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { live } from "../core/live.js";
import { badge, card, facts } from "../core/widgets.js";

/** @param {Api.FloatingAddressRow} row */
function state({ machine, standby, problems }) {
  if (!machine) return badge("no machine", "bad");
  return [badge(machine, problems.length ? "warn" : "ok"), ` ${standby} on standby`];
}

/** @param {AbortSignal} signal */
export function addressCard(signal) {
  const root = h("div", { class: "addresses" });
  /** @returns {Promise<Api.FloatingAddresses>} */
  const load = () => api.get("/v1/addresses", { signal });
  const render = (/** @type {Api.FloatingAddresses} */ { addresses }) =>
    addresses.length
      ? card({ title: "Floating addresses" }, facts(addresses.map((row) => [row.address, state(row)])))
      : null;
  live(root, signal, load, render, { everyMs: 5000 });
  return root;
}
