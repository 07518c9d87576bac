// Builds and updates DOM nodes. Strings always become text nodes, so no data is ever parsed as markup.

/** @typedef {Node | string | number | false | null | undefined | ReadonlyArray<unknown>} Child */
/**
 * Attributes by name. `onclick` and the like take a function, and `style` takes an object of CSS properties.
 * `false`, `null` and `undefined` omit an attribute. `key` identifies an element among its siblings for {@link update}.
 * @typedef {Record<string, unknown>} Attributes
 */

/** @type {WeakMap<Node, string[]>} The names of each element's event handlers. */
const handlers = new WeakMap();
/** @type {WeakSet<Node>} */
const kept = new WeakSet();
/** @type {WeakMap<Node, Node>} The kept element that each placeholder stands for. */
const placeholders = new WeakMap();

/**
 * Creates an HTML element.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes | null} [attributes]
 * @param {...Child} children
 */
export function h(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes ?? {}, children);
}

/**
 * Creates an SVG element.
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes | null} [attributes]
 * @param {...Child} children
 */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes ?? {}, children);
}

/**
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (name.startsWith("on")) {
      Reflect.set(element, name, value);
      handlers.set(element, [...(handlers.get(element) ?? []), name]);
    } else if (name === "style") {
      // The content security policy forbids the attribute, but not the object model.
      for (const [property, text] of Object.entries(value)) element.style.setProperty(property, String(text));
    } else {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  for (const node of nodes(children)) element.append(kept.has(node) && node.isConnected ? placeholder(node) : node);
  return element;
}

/** Moving an element into a new tree would take its focus, so it stays where it is until {@link update}. @param {Node} node */
function placeholder(node) {
  const comment = document.createComment("");
  placeholders.set(comment, node);
  return comment;
}

/** Replaces the placeholders in a new tree with their elements. @param {Node} tree */
function resolve(tree) {
  if (kept.has(tree)) return tree;
  const comments = document.createNodeIterator(tree, NodeFilter.SHOW_COMMENT);
  for (let comment = comments.nextNode(); comment; comment = comments.nextNode()) {
    const node = placeholders.get(comment);
    if (node) comment.parentNode?.replaceChild(node, comment);
  }
  return tree;
}

/** @param {unknown[]} children @returns {Node[]} */
function nodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child !== false && child !== null && child !== undefined && child !== "")
    .map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/**
 * Marks a long-lived element that {@link update} must insert as it is, such as an editor or a log pane.
 * @template {Node} N
 * @param {N} node
 */
export function keep(node) {
  kept.add(node);
  return node;
}

/**
 * Makes the content of `parent` equal to `children` and changes only what differs, so that focus, selection, scroll
 * positions and typed text survive. Existing elements take the place of the new ones: use `event.currentTarget` in
 * handlers, and {@link keep} for an element that you hold a reference to.
 * @param {Element} parent
 * @param {...Child} children
 */
export function update(parent, ...children) {
  const wanted = nodes(children).map((node) => placeholders.get(node) ?? node);
  const same = new Set(wanted);
  /** @type {Map<string, Node[]>} */
  const reusable = new Map();
  for (const old of [...parent.childNodes].reverse()) {
    if (kept.has(old) || same.has(old)) continue;
    const list = reusable.get(identity(old));
    if (list) list.push(old);
    else reusable.set(identity(old), [old]);
  }
  const result = wanted.map((node) => {
    const old = kept.has(node) || node.parentNode === parent ? undefined : reusable.get(identity(node))?.pop();
    return old ? patch(old, node) : resolve(node);
  });
  const staying = new Set(result);
  for (const old of [...parent.childNodes]) if (!staying.has(old)) old.remove();
  let next = parent.firstChild;
  for (const node of result) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node} node */
function identity(node) {
  return node instanceof Element ? `${node.nodeName} ${node.getAttribute("key") ?? node.classList[0]}` : "";
}

/** @param {Node} old @param {Node} fresh */
function patch(old, fresh) {
  if (!(old instanceof HTMLElement || old instanceof SVGElement) || !(fresh instanceof Element)) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return old;
  }
  for (const name of old.getAttributeNames()) {
    // The user owns `open`, and `action` owns `aria-busy`.
    if (!fresh.hasAttribute(name) && name !== "open" && name !== "aria-busy") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of handlers.get(old) ?? []) Reflect.set(old, name, null);
  for (const name of handlers.get(fresh) ?? []) Reflect.set(old, name, Reflect.get(fresh, name));
  handlers.set(old, handlers.get(fresh) ?? []);
  update(old, [...fresh.childNodes]);
  return old;
}
