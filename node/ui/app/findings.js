// The findings of an app, each with its cure.

import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { notice, prose } from "../core/states.js";
import { badge, card } from "../core/widgets.js";

const isSerious = (/** @type {Api.FindingRow} */ { severity }) => severity === "serious";

/** @param {Api.FindingRow[]} findings */
export function findingsBadge(findings) {
  const serious = findings.filter(isSerious).length;
  return serious > 0 && badge(count(serious, "serious finding"), "bad");
}

/** @param {Api.FindingRow[]} findings */
function list(findings) {
  const item = (/** @type {Api.FindingRow} */ finding) =>
    h(
      "li",
      { class: finding.cause && "consequence" },
      badge(finding.severity, isSerious(finding) ? "bad" : "warn"),
      h("div", null, prose(finding.text), h("small", { class: "muted" }, "Cure: ", prose(finding.cure))),
    );
  return findings.length > 0 && h("ul", { class: "findings" }, findings.map(item));
}

/** @param {Api.FindingRow[]} findings */
export function findingsCard(findings) {
  return card("Findings", list(findings) || notice("ok", "No findings."));
}
