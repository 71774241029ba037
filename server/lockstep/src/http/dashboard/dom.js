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

/** Makes the children of `target` equal to those of `source`, keeping the focus and the selection. */
export function patch(target, source) {
  const nodes = [...source.childNodes];
  while (target.childNodes.length > nodes.length) target.lastChild.remove();
  nodes.forEach((node, index) => {
    const old = target.childNodes[index];
    if (!old) {
      target.append(node);
    } else if (old.nodeName !== node.nodeName || node.nodeType === Node.TEXT_NODE) {
      if (!old.isEqualNode(node)) old.replaceWith(node);
    } else if (!old.isEqualNode(node)) {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) old.setAttribute(name, value);
      patch(old, node);
    }
  });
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
