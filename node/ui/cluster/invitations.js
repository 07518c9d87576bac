// The open invitations, and the dialogs that create and revoke one.

import { api, path } from "../core/api.js";
import { dialog, field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { listed, number, relative, sentence } from "../core/format.js";
import { live } from "../core/live.js";
import { empty, notice, prose } from "../core/states.js";
import { table } from "../core/table.js";
import { button, card, copyable, time } from "../core/widgets.js";

/** @param {AbortSignal} signal */
export function invitations(signal) {
  const root = h("div");
  /** @type {(rows: Api.InvitationRow[]) => HTMLElement} */
  const rows = table({
    key: (row) => row.id,
    empty: empty("No open invitations", "Invite a machine to get a join token."),
    columns: [
      { title: "ID", cell: (row) => h("code", null, row.id.slice(0, 12)) },
      { title: "Created at", cell: (row) => row.inviter, class: "wide" },
      { title: "Uses left", cell: (row) => (row.reusable ? "Unlimited" : number(row.uses_left ?? 0)) },
      { title: "Expires", cell: (row) => time(row.expires_at) },
      { title: "Admitted", cell: (row) => listed(row.machines, 4) || "–", class: "wide" },
      {
        title: "",
        cell: (row) => button("Revoke", () => revoke(row), { small: true, kind: "danger" }),
        class: "actions",
      },
    ],
  });
  const render = (/** @type {Api.Invitations} */ list) =>
    card(
      "Invitations",
      list.remarks?.map((text) => notice("info", sentence(text))),
      rows(list.invitations),
    );
  live(root, signal, () => api.get("/v1/invitations", { signal }), render, { everyMs: 3000 });
  return root;
}

/** @param {Api.InvitationRow} invitation */
function revoke({ id }) {
  return formDialog({
    title: `Revoke the invitation ${id.slice(0, 12)}`,
    body: h("p", null, "No further machine can join with its token. Machines that have joined stay members."),
    confirm: "Revoke",
    danger: true,
    submit: () => api.delete(path`/v1/invitations/${id}`),
  });
}

export async function invite() {
  const uses = h("input", { type: "number", min: 1, value: 1, required: true });
  const lifetimes = Object.entries({ "1 hour": 3600, "1 day": 86_400, "30 days": 2_592_000 });
  const lifetime = h(
    "select",
    null,
    lifetimes.map(([label, value]) => h("option", { value }, label)),
  );
  /** @type {Api.IssuedInvitation | undefined} */
  const issued = await formDialog({
    title: "Invite a machine",
    body: [field("Number of machines", uses), field("Valid for", lifetime)],
    confirm: "Create the token",
    submit: () => api.post("/v1/invitations", { uses: uses.valueAsNumber, ttl_seconds: Number(lifetime.value) }),
  });
  if (!issued) return;
  dialog("Join token", [
    h("p", null, prose("On the new machine, add this line to `/etc/default/rialtod` and start the peer.")),
    copyable(`RIALTO_JOIN=${issued.token}`),
    notice(
      "warn",
      "Keep it secret.",
      `A machine that joins has full access to the cluster. The token is shown only once, and expires ${relative(issued.expires_at)}.`,
    ),
  ]);
}
