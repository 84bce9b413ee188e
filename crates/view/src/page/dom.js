// Puts templates on the screen. After each change of state the whole page is drawn anew. An element
// that stands at the same place as before is used again, so it keeps focus and scroll position.
// @ts-check

/** Stands for a `${value}` while a template is read. */
const HOLE = "\0";
const TAG_OR_TEXT = /<(\/?)([\w\0]+)([^>]*?)(\/?)>|\0|[^<\0]+/g;
const ATTRIBUTE = /\.\.\.\0|([\w-]+)=(?:"([^"]*)"|\0)/g;

/**
 * Reads a template into a list of nodes. A value may be a child, an attribute's whole value, several
 * attributes (`...${object}`), or a function that draws a part (`<${Part} />`). A value is never read
 * as markup. Every tag must be closed.
 */
export function html(pieces, ...values) {
  const open = [[]];
  for (const [text, closes, name, written, isEmpty] of pieces.join(HOLE).matchAll(TAG_OR_TEXT)) {
    if (closes) open.pop();
    else if (!name) open.at(-1).push(text === HOLE ? values.shift() : text.replace(/^ *\n\s*|\n\s*$/g, ""));
    else {
      const node = { tag: name === HOLE ? values.shift() : name, attributes: {}, children: [] };
      for (const [, key, quoted] of written.matchAll(ATTRIBUTE))
        Object.assign(node.attributes, key ? { [key]: quoted ?? values.shift() } : values.shift());
      open.at(-1).push(node);
      if (!isEmpty) open.push(node.children);
    }
  }
  return open[0];
}

/** What stands at each place of the page: in this drawing, and in the one before it. */
let places = new Map(), before = places;
/** The part that is being drawn, and how many things it has remembered so far. */
let part = { place: "", count: 0 };
let effects = [], redraw = () => {}, isDue = false;

function at(place, make) {
  places.set(place, before.get(place) ?? make());
  return places.get(place);
}

const remember = make => at(`${part.place}#${part.count++}`, make);

/** A box that a part keeps while it stays on the page. The attribute `ref` puts an element into it. */
export const useRef = current => remember(() => ({ current }));

/** A value that a part keeps, and a function that changes it and has the page drawn anew. */
export function useState(first) {
  const box = remember(() => ({ value: typeof first === "function" ? first() : first }));
  return [box.value, next => {
    const value = typeof next === "function" ? next(box.value) : next;
    if (value === box.value) return;
    box.value = value;
    if (!isDue) queueMicrotask(redraw);
    isDue = true;
  }];
}

/** Calls `begin` once the part is drawn, and again when an input has changed. What it returns undoes it. */
export function useEffect(begin, inputs) {
  const box = remember(() => ({}));
  if (box.inputs?.every((input, i) => input === inputs[i])) return;
  box.inputs = inputs;
  effects.push(() => (box.undo?.(), (box.undo = begin())));
}

function set(element, name, value) {
  if (name === "ref") value && (value.current = element);
  else if (/^(on[A-Z]|checked$|selected$|disabled$)/.test(name)) element[name.toLowerCase()] = value;
  else if (value === undefined || value === null) element.removeAttribute(name);
  else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

/** The elements and texts that a node stands for. A `key` takes the place of a node's number in its list. */
function draw(node, place, namespace) {
  if (Array.isArray(node)) return node.flatMap((child, i) => draw(child, `${place}/${(child?.[0] ?? child)?.attributes?.key ?? i}`, namespace));
  if (node !== 0 && !node) return [];
  if (!node.tag) {
    const { text } = at(place, () => ({ text: new Text() }));
    if (text.data !== String(node)) text.data = node;
    return [text];
  }
  const { tag, attributes, children } = node;
  place += `:${tag.name ?? tag}`;
  if (typeof tag === "function") {
    part = { place, count: 0 };
    return draw(tag(attributes), place, namespace);
  }
  if (tag === "svg") namespace = "http://www.w3.org/2000/svg";
  const box = at(place, () => ({ element: document.createElementNS(namespace, tag) }));
  for (const name in { ...box.attributes, ...attributes }) set(box.element, name, attributes[name]);
  box.attributes = attributes;
  fill(box.element, draw(children, place, namespace));
  return [box.element];
}

/** Makes these the children of `parent`. Moves none that can stay: a moved element loses the focus. */
function fill(parent, children) {
  const wanted = new Set(children);
  for (const child of [...parent.childNodes]) if (!wanted.has(child)) child.remove();
  children.forEach((child, i) => parent.childNodes[i] === child || parent.insertBefore(child, parent.childNodes[i] ?? null));
}

/** Draws `page` into `root`, now and after each change of state. */
export function render(page, root) {
  redraw = () => {
    [before, places, effects, isDue] = [places, new Map(), [], false];
    fill(root, draw(page, "", root.namespaceURI));
    for (const [place, box] of before) if (!places.has(place)) box.undo?.();
    for (const effect of effects) effect();
  };
  redraw();
}
