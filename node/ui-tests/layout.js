// Finds what does not fit the window.

/**
 * Runs in the page. Names each element that leaves the window or its table, and each word that is broken although it
 * is short. A longer one, such as a digest, may break anywhere.
 * @returns {string[]}
 */
export function layoutFaults() {
  const WORD_CHARS_MAX = 16;
  /** @type {string[]} */
  const faults = [];
  const nameOf = (/** @type {Element} */ element) => {
    const card = element.closest(".card[aria-label]")?.getAttribute("aria-label");
    const selector = [element.localName, ...element.classList].join(".");
    return `${selector} "${element.textContent?.slice(0, 60)}"${card ? ` in the card ${card}` : ""}`;
  };

  // An age grows while a test runs, so each gets one of the widest forms. No refresh can interrupt this function.
  for (const age of document.querySelectorAll("time[title]")) age.textContent = "364 days ago";

  // These scroll or elide their content on purpose.
  const CLIPPING = "pre, .graph, .editor, .xterm, svg, select, textarea, .log-line b, .task, .pick, .user";
  const { clientWidth, scrollWidth } = document.documentElement;
  const isOutside = (/** @type {Element} */ element) => {
    const { left, right, width } = element.getBoundingClientRect();
    const edge = element.parentElement?.closest(".scroll")?.getBoundingClientRect().right ?? clientWidth;
    return (
      width > 0 &&
      (left < -0.5 || right > Math.min(edge, clientWidth) + 0.5) &&
      !element.parentElement?.closest(CLIPPING)
    );
  };
  for (const element of document.querySelectorAll("#app *, dialog *")) {
    if (isOutside(element) && ![...element.children].some(isOutside)) faults.push(`${nameOf(element)} sticks out`);
  }
  if (scrollWidth > clientWidth && !faults.length) faults.push(`the page is ${scrollWidth} px wide`);

  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  const range = document.createRange();
  for (let text = texts.nextNode(); text; text = texts.nextNode()) {
    const parent = text.parentElement;
    if (!parent || parent.closest(CLIPPING)) continue;

    // A line may end at a space, a hyphen or a question mark.
    for (const { 0: word, index } of (text.nodeValue ?? "").matchAll(/[^\s?–-]+/g)) {
      range.setStart(text, index);
      range.setEnd(text, index + word.length);
      const boxes = [...range.getClientRects()].filter((box) => box.width > 0);
      const isBroken = new Set(boxes.map((box) => Math.round(box.bottom))).size > 1;
      if (isBroken && /^[\w./]+$/.test(word) && word.length <= WORD_CHARS_MAX)
        faults.push(`${nameOf(parent)} breaks inside "${word}"`);
      if (boxes.some((box) => box.right > clientWidth + 0.5))
        faults.push(`${nameOf(parent)} has "${word}" outside the window`);
    }
  }
  return faults;
}
