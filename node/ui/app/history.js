// The revisions of an app: what each one changed, its result, conflicts, and rolling back.

import { api, changeId, path } from "../core/api.js";
import { formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { sentence } from "../core/format.js";
import { live, refresh } from "../core/live.js";
import { href, navigate, setQuery } from "../core/router.js";
import { can } from "../core/session.js";
import { empty, errorNotice, notice } from "../core/states.js";
import { action, badge, button, card, time } from "../core/widgets.js";
import { hasChanges, planView } from "../workloads/plan.js";
import { resultLabel, shortRevision } from "../workloads/revisions.js";

/** @typedef {import("../workloads/plan.js").Plan} Plan */
/** @typedef {{changes: Plan, rollback: Plan, services: Record<string, unknown>}} RevisionDetail */

const PAGE_REVISIONS = 50;
const short = (/** @type {Api.Revision} */ { revision }) => shortRevision(revision);

/** What became of a change, or what it waits for. @param {Api.ChangeResult} result */
function resultNotice(result) {
  const [label, tone] = resultLabel(result);
  const details = [
    result.reason,
    result.replaced_by && `the change ${shortRevision(result.replaced_by)} has replaced it`,
    result.running_jobs?.length && `these jobs had not ended by then: ${result.running_jobs.join(", ")}`,
    ...(result.warnings ?? []),
  ];
  const lines = details.map((text) => (text ? h("p", null, sentence(text)) : null));
  return notice(tone === "muted" ? "info" : tone, `Result: ${label}`, lines);
}

/** @param {HTMLElement} root @param {string} app @param {URLSearchParams} query @param {AbortSignal} signal */
export function historyTab(root, app, query, signal) {
  let [selected, limit] = [query.get("revision"), PAGE_REVISIONS];
  /** @type {{key: string, detail: RevisionDetail} | null} */
  let cached = null;
  /** @type {(revision: Api.Revision) => Promise<RevisionDetail>} */
  const loadDetail = ({ revision }) => api.get(path`/v1/apps/${app}/history/${revision}`, { signal });

  const load = async () => {
    /** @type {Api.TypedHistory} */
    const history = await api.get(path`/v1/apps/${app}/history`, { query: { masked: true }, signal });
    // A retried change may be listed twice.
    const revisions = [...new Map(history.revisions.map((one) => [one.revision, one])).values()].reverse();
    const shown = revisions.find((one) => one.revision === selected) ?? revisions[0];
    const key = `${shown?.revision} ${revisions.length}`;
    try {
      if (shown && shown.kind !== "remove" && cached?.key !== key) cached = { key, detail: await loadDetail(shown) };
    } catch (error) {
      return { conflicts: history.conflicts, revisions, shown, detail: /** @type {Error} */ (error) };
    }
    return { conflicts: history.conflicts, revisions, shown, detail: cached?.key === key ? cached.detail : null };
  };

  /** @param {Api.Revision} revision */
  async function rollBack(revision) {
    const [{ rollback }, change] = [await loadDetail(revision), changeId()];
    const message = await formDialog({
      title: `Roll ${app} back to ${short(revision)}?`,
      body: [planView(rollback), h("small", null, "Secrets and volumes keep their current contents.")],
      confirm: "Roll back",
      wide: true,
      submit: async () => {
        await api.post(path`/v1/apps/${app}/rollback`, { change, to: revision.revision });
        return `Rolling ${app} back to ${short(revision)}`;
      },
    });
    if (message) navigate(href(path`/apps/${app}`));
    return message;
  }

  /** @param {Api.Revision} revision @param {RevisionDetail | Error | null} detail @param {boolean} isRemoved */
  function detailCard(revision, detail, isRemoved) {
    const title = `Revision ${short(revision)}`;
    if (detail instanceof Error) return card(title, errorNotice(detail));
    if (!detail) return card(title, empty("This change removed the app", "Select an earlier revision to restore it."));
    const actions = hasChanges(detail.rollback)
      ? can("deployer") &&
        action(isRemoved ? "Restore this revision" : "Roll back to this revision", () => rollBack(revision), {
          small: true,
        })
      : badge("matches the current app", "ok");
    return card(
      { title, actions },
      h(
        "small",
        null,
        `${new Date(revision.at).toLocaleString()} · ${revision.author} · accepted by ${revision.machine}`,
      ),
      revision.result && resultNotice(revision.result),
      hasChanges(detail.changes)
        ? planView(detail.changes, { withEffects: false })
        : h("p", { class: "muted" }, "This revision changed no setting of a service."),
      h(
        "details",
        { class: "specification" },
        h("summary", null, "Whole specification"),
        h("pre", { tabindex: 0 }, JSON.stringify(detail.services, null, 2)),
      ),
    );
  }

  const view = live(root, signal, load, ({ conflicts, revisions, shown, detail }) => {
    const item = (/** @type {Api.Revision} */ one) => {
      const onclick = () => {
        selected = one.revision;
        setQuery({ revision: selected });
        refresh();
      };
      return h(
        "li",
        { key: one.revision },
        h(
          "button",
          { type: "button", "aria-current": one === shown && "true", onclick },
          h("span", null, one.summary, " ", one.result && badge(...resultLabel(one.result))),
          h("small", null, h("code", null, short(one)), ` · ${one.author} · `, time(one.at)),
        ),
      );
    };
    const more = () => {
      limit += PAGE_REVISIONS;
      view.redraw();
    };
    return [
      conflicts.length > 0 &&
        notice(
          "warn",
          "These fields were changed concurrently.",
          "All peers use the same value. The next deploy resolves the conflict.",
          h(
            "ul",
            null,
            conflicts.map((conflict) => h("li", null, conflict)),
          ),
        ),
      h(
        "div",
        { class: "history" },
        card(
          "Revisions",
          h("ol", { class: "revisions" }, revisions.slice(0, limit).map(item)),
          revisions.length > limit && button("Show more", more, { small: true }),
        ),
        shown && detailCard(shown, detail, revisions[0]?.kind === "remove"),
      ),
    ];
  });
}
