// Updates elements in place, so that clicks, the focus and a selection survive. Data only ever becomes text.

/** A number with its units of time. These change in a sentence that otherwise stays. */
const FIGURE = /(\b\d[\d.,]*(?: (?:s|min|h)\b(?: \d+ (?:s|min)\b)?)?)/g;
const CODE = /`([^`]+)`/;

const childKeys = new WeakMap();

export const byId = (id) => document.getElementById(id);

/** Return the present value of a CSS variable such as --ink. Any other color stays as it is. */
export function resolveColor(color) {
  return color.startsWith("--") ? getComputedStyle(document.documentElement).getPropertyValue(color).trim() : color;
}

export function cloneTemplate(id) {
  return byId(id).content.firstElementChild.cloneNode(true);
}

export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** Give `parent` one child per item. An item keeps its child for as long as its key stays; the default is its index. */
export function updateChildren(parent, items, { keyOf = () => "", create, update }) {
  const counts = new Map();
  const keys = items.map((item) => {
    const key = keyOf(item);
    counts.set(key, (counts.get(key) ?? 0) + 1);
    return `${counts.get(key)} ${key}`;
  });
  const wanted = new Set(keys);
  const kept = new Map();
  for (const child of [...parent.childNodes]) {
    if (wanted.has(childKeys.get(child))) kept.set(childKeys.get(child), child);
    else child.remove();
  }
  let next = parent.firstChild;
  for (const [index, item] of items.entries()) {
    const child = kept.get(keys[index]) ?? create(item);
    childKeys.set(child, keys[index]);
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
    update(child, item);
  }
}

/** Return a key under which a sentence stays the same while its figures change. */
export const withoutFigures = (text) => text.replace(FIGURE, "#");

/** Show a sentence, with `commands` as code. Each figure has its own node, so that the rest stays selected. */
export function setSentence(element, sentence) {
  const pieces = sentence.split(CODE).flatMap((text, index) => {
    const isCode = index % 2 === 1;
    return isCode ? [{ text, isCode }] : text.split(FIGURE).map((part) => ({ text: part, isCode }));
  });
  updateChildren(element, pieces.filter(({ text }) => text), {
    keyOf: ({ text, isCode }) => `${isCode} ${withoutFigures(text)}`,
    create: ({ isCode }) => (isCode ? document.createElement("code") : document.createTextNode("")),
    update: (node, { text }) => setText(node, text),
  });
}

/** Show rows of texts. The first text of a row identifies it. */
export function setRows(body, rows) {
  updateChildren(body, rows, {
    keyOf: ([title]) => title,
    create: () => document.createElement("tr"),
    update: (row, texts) => updateChildren(row, texts, { create: () => document.createElement("td"), update: setText }),
  });
}
