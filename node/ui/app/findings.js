// The findings of an app, each with its cure.

import { h } from "../core/dom.js";
import { count } from "../core/format.js";
import { notice, prose } from "../core/states.js";
import { badge, card } from "../core/widgets.js";
import { cureButton } from "../forms/cures.js";

const isSerious = (/** @type {Api.FindingRow} */ { severity }) => severity === "serious";

/** @param {Api.FindingRow[]} findings */
export function findingsBadge(findings) {
  const serious = findings.filter(isSerious).length;
  return serious > 0 && badge(count(serious, "serious finding"), "bad");
}

/** @param {Api.FindingRow[]} findings @param {Api.App} [deployed] */
function list(findings, deployed) {
  const cure = (/** @type {Api.FindingRow} */ finding) => {
    const control = cureButton(finding, deployed);
    return [
      h("small", { class: "muted" }, "Cure: ", prose(finding.cure)),
      control && h("div", { class: "cure" }, control),
    ];
  };
  const item = (/** @type {Api.FindingRow} */ finding) =>
    h(
      "li",
      { class: finding.cause && "consequence", key: `${finding.kind} ${finding.subject}` },
      badge(finding.severity, isSerious(finding) ? "bad" : "warn"),
      h("div", null, prose(finding.text), cure(finding)),
    );
  return findings.length > 0 && h("ul", { class: "findings" }, findings.map(item));
}

/** @param {Api.FindingRow[]} findings @param {Api.App} [deployed] The app that the buttons change. */
export function findingsCard(findings, deployed) {
  return card("Findings", list(findings, deployed) || notice("ok", "No findings."));
}
