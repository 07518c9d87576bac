// The removal of a dead machine. The dialog first shows what depends on the machine.

import { api, path } from "../core/api.js";
import { field, formDialog } from "../core/dialog.js";
import { h, update } from "../core/dom.js";
import { byName, count, listed } from "../core/format.js";
import { errorNotice, notice, prose } from "../core/states.js";
import { failure } from "./result.js";

/** @param {string} name @param {Api.Locks | null} group `null` if its state is unknown. */
function quorumNotice(name, group) {
  if (!group) return notice("warn", "The lock group does not answer, so the effect on its quorum is unknown.");
  if (!group.quorum) {
    return notice(
      "warn",
      "The lock group has no quorum, and the removal does not restore it.",
      prose("Bring a voter back, or see `rialto locks status`."),
    );
  }
  if (!group.voters.includes(name)) return h("p", null, "It is no voter of the lock group, which has its quorum.");

  const others = listed(group.voters.filter((voter) => voter !== name).sort(byName));
  return h(
    "p",
    null,
    `It is a voter of the lock group, which has its quorum with ${others}. `,
    "The group survives another failure only with three machines, so replace this one if fewer remain.",
  );
}

/** @param {string} id @param {boolean} keepsTokens @returns {Promise<Api.Dependents>} */
async function effectsOf(id, keepsTokens) {
  const query = { kind: "machine", name: id, keep_tokens: keepsTokens || null };
  const { dependents, warnings, keepable_tokens } = await api.get("/v1/dependents", { query });
  return { dependents, warnings, keepable_tokens };
}

/** @param {Api.Dependents} effects */
function effectNotices({ dependents, warnings = [] }) {
  const users = dependents.map((one) => (one.through ? `${one.name} (${one.through})` : one.name));
  return [
    users.length > 0
      ? notice("warn", "These depend on it:", listed(users, 20))
      : h("p", null, "No named volume or image is only on this machine."),
    // The peer words its warning for the CLI. The dialog has a checkbox instead of the flag.
    warnings.map((warning) => notice("warn", "Warning:", prose(warning.replace("with --keep-tokens", "below")))),
  ];
}

/** @param {Api.MachineRow} machine */
export async function removeMachine({ id, name }) {
  const group = await api.get("/v1/locks").catch(() => null);
  let shown = await effectsOf(id, false);
  const effects = h("div", { class: "stack" }, effectNotices(shown));

  /** Shows the present effects, and returns whether the user has seen them already. @param {boolean} keepsTokens */
  const review = async (keepsTokens) => {
    const present = await effectsOf(id, keepsTokens);
    if (keepsTokens !== keepTokens.checked) return false;

    const isSeen = JSON.stringify(present) === JSON.stringify(shown);
    shown = present;
    update(effects, effectNotices(shown));
    offer.hidden = !keepsTokens && !shown.keepable_tokens;
    return isSeen;
  };
  const onchange = () =>
    review(keepTokens.checked).catch((error) => update(effects, effectNotices(shown), errorNotice(error)));
  const keepTokens = h("input", { type: "checkbox", onchange });

  // The peer states a number only if there are tokens, and the cluster can keep them.
  const help = "Otherwise they end, perhaps also yours. Do not keep them if the machine was stolen.";
  const offer = h("div", null, field("Keep the tokens that it signed", keepTokens, help));
  offer.hidden = !shown.keepable_tokens;

  return formDialog({
    title: `Remove the machine ${name}?`,
    body: [
      h("p", null, "The removal is permanent. If the machine can come back, start it instead."),
      effects,
      quorumNotice(name, group),
      offer,
    ],
    confirm: "Remove",
    danger: true,
    submit: async () => {
      const keepsTokens = keepTokens.checked;
      if (!(await review(keepsTokens))) throw failure("The effects of the removal have changed", "Review them again.");

      // Without `force`, the peer refuses the removal of a machine that has come back.
      const query = { keep_tokens: keepsTokens || null };
      /** @type {{kept_tokens?: Api.TokenRow[]}} */
      const { kept_tokens: kept } = await api.delete(path`/v1/machines/${id}`, { query });
      return `Removed the machine ${name}${kept ? `, and kept ${count(kept.length, "token")}` : ""}`;
    },
  });
}

/** Removes the machine that a finding names. A reinstalled machine has the same name, but is up. @param {string} name */
export async function removeDeadMachine(name) {
  /** @type {Api.Machines} */
  const { machines } = await api.get("/v1/machines");
  const [dead, other] = machines.filter((machine) => machine.name === name && machine.state === "down");
  if (!dead) throw new Error(`The machine ${name} is not down`);
  if (other) throw failure(`Several machines named ${name} are down`, "Remove them in the list of machines.");
  return removeMachine(dead);
}
