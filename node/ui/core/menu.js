// A button that opens a list of actions.
//
// The list is a popover, so no scrolling ancestor clips it. Whether it is open is no attribute, and its position is a
// property of the document's root, so `update` changes neither.

import { h } from "./dom.js";
import { icon } from "./icons.js";

/** The least distance from the edges of the window, and the distance from the button. */
const GAP_PX = 4;

/** The open list, if there is one. @param {ParentNode} [scope] */
export function openMenu(scope = document) {
  return scope.querySelector("[role=menu]:popover-open");
}

/** Puts the open list below its button, or above it if the window ends too early. */
function place() {
  const list = openMenu();
  const button = list?.previousElementSibling?.getBoundingClientRect();
  if (!list || !button) return;

  const { width, height } = list.getBoundingClientRect();
  const { clientWidth, clientHeight, style } = document.documentElement;
  const fitsBelow = button.bottom + height + 2 * GAP_PX <= clientHeight;
  const top = fitsBelow ? button.bottom + GAP_PX : button.top - height - GAP_PX;
  const within = (/** @type {number} */ start, /** @type {number} */ room) =>
    `${Math.max(GAP_PX, Math.min(start, room - GAP_PX))}px`;
  style.setProperty("--menu-top", within(top, clientHeight - height));
  style.setProperty("--menu-left", within(button.right - width, clientWidth - width));
}

addEventListener("scroll", place, { capture: true, passive: true });
addEventListener("resize", place);
/** A refresh can add an action to the open list. */
const sizes = new ResizeObserver(place);

/** @param {Element} list */
function enabledItems(list) {
  return /** @type {HTMLElement[]} */ ([...list.querySelectorAll("[role=menuitem]:not(:disabled)")]);
}

/** @param {Event} event */
function toggle(event) {
  // The browser would open the list only after this handler, too late to place and focus it.
  event.preventDefault();
  const list = /** @type {HTMLElement} */ (/** @type {HTMLElement} */ (event.currentTarget).nextElementSibling);
  if (list === openMenu()) return list.hidePopover();

  list.showPopover();
  sizes.disconnect();
  sizes.observe(list);
  place();
  enabledItems(list)[0]?.focus({ preventScroll: true });
}

/** Returns the focus to the button, where a dialog that the action opens will leave it too. @param {Event} event */
function close(event) {
  const list = /** @type {HTMLElement} */ (event.currentTarget);
  if (list === openMenu()) list.hidePopover();
  /** @type {HTMLElement} */ (list.previousElementSibling).focus({ preventScroll: true });
}

/** @param {KeyboardEvent} event */
function moveFocus(event) {
  if (event.key === "Tab") return close(event);

  const items = enabledItems(/** @type {HTMLElement} */ (event.currentTarget));
  const at = items.findIndex((item) => item === document.activeElement);
  const next = { ArrowDown: (at + 1) % items.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
  if (next === undefined) return;
  event.preventDefault();
  items.at(next)?.focus();
}

/** @param {HTMLElement[]} controls Buttons and links. One that has only an icon shows its title. */
export function menu(controls) {
  for (const control of controls) {
    if (!control.textContent) control.append(control.title);
    control.setAttribute("role", "menuitem");
    control.tabIndex = -1;
  }

  const list = h("div", { role: "menu", popover: true, onkeydown: moveFocus }, controls);
  list.addEventListener("click", close, { capture: true });
  const button = h(
    "button",
    { type: "button", class: "button quiet small", "aria-label": "Actions", "aria-haspopup": "menu", onclick: toggle },
    icon("more"),
  );
  button.popoverTargetElement = list;
  return h("span", { class: "action-menu" }, button, list);
}
