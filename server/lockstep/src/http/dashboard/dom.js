// Builds and updates elements. Strings always become text nodes, never markup.

const SVG_TAGS = new Set(['svg', 'path']);

/** Creates an element from `tag.class.class`, optional attributes, and children. Skips `false` and nullish ones. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  if (classes.length > 0) element.classList.add(...classes);
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== false && child != null));
  return element;
}

/** Nodes are reused only for the same key. A link, and a row that holds one, are identified by its target. */
function keyOf(node) {
  if (node.nodeType === Node.TEXT_NODE) return node.nodeName;
  const link = node.matches('tr, li') ? node.querySelector('a') : node;
  return `${node.nodeName} ${link?.getAttribute('href') ?? (node.id || node.classList.value)}`;
}

function patchChildren(target, source) {
  const unused = new Map([...target.childNodes].map((old) => [keyOf(old), []]));
  for (const old of target.childNodes) unused.get(keyOf(old)).push(old);
  const nodes = [...source.childNodes].map((node) => {
    const old = unused.get(keyOf(node))?.shift();
    if (old && !old.isEqualNode(node)) patchNode(old, node);
    return old ?? node;
  });
  for (const old of [...unused.values()].flat()) old.remove();
  let next = target.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else target.insertBefore(node, next);
  }
}

function patchNode(old, node) {
  if (node.nodeType === Node.TEXT_NODE) {
    old.data = node.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) old.setAttribute(name, value);
  patchChildren(old, node);
}

/**
 * Makes the children of `target` equal to those of `source`, keeping the selection in nodes that stay in place.
 * The focus stays with its link, and never passes to a link with another target.
 */
export function patch(target, source) {
  const focused = document.activeElement;
  const place = (link) => `${link.closest('section')?.id} ${keyOf(link)}`;
  const before = focused?.matches('a') && target.contains(focused) && place(focused);
  patchChildren(target, source);
  if (!before || document.activeElement === focused) return;
  // A link loses the focus when it moves, and is rebuilt when its card gets another parent.
  const link = focused.isConnected ? focused : [...target.querySelectorAll('a')].find((it) => place(it) === before);
  link?.focus({ preventScroll: true });
}

export const count = (number) => number.toLocaleString('en-US');
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/** Formats milliseconds with at most two units. */
export function duration(ms) {
  if (!Number.isFinite(ms)) return '–';
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return '<1s';
  const units = [[86400, 'd'], [3600, 'h'], [60, 'm'], [1, 's']];
  const [[size, name], smaller] = units.filter(([size]) => size <= seconds);
  const rest = smaller ? ` ${Math.floor((seconds % size) / smaller[0])}${smaller[1]}` : '';
  return `${Math.floor(seconds / size)}${name}${rest}`;
}
