// The parts around the lanes: who says what, what is on the disks, and the moments.
// @ts-check
import { html, useEffect, useRef, useState } from "./dom.js";
import { caption, colours, Lanes, layout } from "./draw.js";

/** Text with `**bold**` parts, and with code between backticks. */
export const rich = text => text.split("`").map((piece, k) => (k % 2 ? html`<code>${piece}</code>` : piece.split("**").map((part, i) => (i % 2 ? html`<b>${part}</b>` : part))));

/** An error. It stays in sight, however far the page is scrolled. */
export const Trouble = ({ text }) => text && html`<p class="trouble" role="alert">${rich(text.trim())}</p>`;

/** A box for an element, and that element's width. */
export function useWidth() {
  const box = useRef(null), [width, setWidth] = useState(0);
  useEffect(() => {
    const measure = () => setWidth(box.current.clientWidth), watch = new ResizeObserver(() => requestAnimationFrame(measure));
    watch.observe(box.current);
    measure();
    return () => watch.disconnect();
  }, []);
  return [box, width];
}

/**
 * The board: processes, lanes, disks. Without `act`, nothing can be done. `aside` stands where no race is known.
 * With less room the disks move below the lanes, and then the messages that wait.
 */
export function Board({ picture, hot, pulses, act, aside, height }) {
  const [box, width] = useWidth(), isWide = width >= 1100, hasDoors = width >= 760;
  const heads = hasDoors ? 224 : 74, side = isWide ? 264 : 0, waiting = picture.letters.filter(letter => letter.end === null);
  const place = layout(picture.lanes, hasDoors || !act ? height : 0, hasDoors ? 29 : 33, hasDoors ? waiting : []), keyed = useRef(false);
  // A message that has arrived takes the focus with it: give it to the next one.
  useEffect(() => {
    if (keyed.current && document.activeElement === document.body) (box.current.querySelector("[data-move]") ?? document.querySelector("#next"))?.focus({ preventScroll: true });
    keyed.current = false;
  }, [picture]);
  return html`<section class=${hasDoors ? "board" : "board narrow"} ref=${box} onKeyDown=${() => (keyed.current = true)} style=${`grid-template-columns:${heads}px minmax(0,1fr) ${side}px`}>
    <div class="heads" style=${`height:${place.height}px`}>
      ${place.captions.map(caption)}
      ${picture.lanes.map(lane => html`<${Head} key=${lane.id} lane=${lane} tight=${place.row < 46} at=${place.y[lane.id]} hot=${lane.id === hot} act=${act} />`)}
    </div>
    <div class="lanes">${width > 0 && html`<${Lanes} picture=${picture} place=${place} width=${width - heads - side} hasDoors=${hasDoors} hot=${hot} pulses=${pulses} act=${act} />`}</div>
    ${!hasDoors && (act || waiting.length > 0) && html`<${Waiting} picture=${picture} act=${act} />`}
    <${isWide ? Table : Under} picture=${picture} place=${place} aside=${aside} />
  </section>`;
}

/** The messages on their way, as buttons that a finger can hit. Those that can be moved stay in sight, above the footer. */
function Waiting({ picture, act }) {
  const { of } = colours(picture.ballots), number = picture.letters.filter(letter => letter.end === null).length, count = `(${number})`;
  return html`<div class=${act ? "waiting dock" : "waiting"}><h2>On the way${act && html` <small>${count}. Tap: arrives. ×: lost.</small>`}</h2>${picture.letters.map(({ from, to, text, move, end, ballot }, i) => {
    const words = html`<small>${from} → ${to}</small> ${text}`;
    const fate = (mark, what, sign) => html`<button disabled=${!move} title=${what} aria-label=${`${what}: ${from} to ${to}, ${text}`} onClick=${() => act(move + mark)}>${sign}</button>`;
    return end === null && html`<div key=${i} style=${`color:${of(ballot)}`}>${act
      ? html`<button data-move=${move} disabled=${!move} onClick=${() => act(move)}>${words}</button>${fate("*", "It arrives twice", "2×")}${fate("x", "It is lost", "×")}`
      : html`<span>${words}</span>`}</div>`;
  })}</div>`;
}

export const POWER = html`<svg width="15" height="15" viewBox="0 0 16 16" fill="none" stroke="currentColor" stroke-width="1.8" stroke-linecap="round"><path d="M8 1.8v6M4.3 4.2a5.4 5.4 0 1 0 7.4 0" /></svg>`;
const MORE = html`<svg width="15" height="15" viewBox="0 0 16 16" fill="currentColor"><circle cx="8" cy="3" r="1.5" /><circle cx="8" cy="8" r="1.5" /><circle cx="8" cy="13" r="1.5" /></svg>`;

/** A process in words, and what can be done with it. */
function Head({ lane, tight, at, hot, act }) {
  const [open, setOpen] = useState(false), menu = useRef(null), opener = useRef(null);
  const shut = () => (setOpen(false), opener.current.focus({ preventScroll: true }));
  useEffect(() => {
    if (!open) return;
    menu.current.querySelector("button").focus();
    const close = event => {
      if (event.type === "keydown" ? event.key === "Escape" : !menu.current.parentNode.contains(event.target)) shut();
    };
    addEventListener("keydown", close);
    addEventListener("pointerdown", close);
    return () => (removeEventListener("keydown", close), removeEventListener("pointerdown", close));
  }, [open]);
  const power = lane.can.find(action => /^(kill|start)-/.test(action.move));
  const step = event => {
    const next = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
    if (!next) return;
    event.preventDefault();
    event.stopPropagation();
    event.target[next]?.focus();
  };
  const says = lane.says.split("\n");
  return html`<div class=${`head${hot ? " hot" : ""}${tight ? " tight" : ""}`} style=${`top:${at - 21}px${open ? ";z-index:3" : ""}`}>
    <span class="id">${lane.id}</span><span class="says" title=${lane.says.replaceAll("**", "")}>${rich(tight ? says.at(-1) : lane.says)}</span>
    ${act && html`<span class="tools">
      ${power && html`<button title=${`${power.text} ${lane.id}`} aria-label=${`${power.text} ${lane.id}`} onClick=${() => act(power.move)}>${POWER}</button>`}
      <button ref=${opener} title=${`More for ${lane.id}`} aria-label=${`More for ${lane.id}`} aria-haspopup="menu" aria-expanded=${open} onClick=${() => setOpen(!open)}>${MORE}</button>
    </span>`}
    ${open && html`<div class="menu" role="menu" ref=${menu} onKeyDown=${step}>
      ${lane.can.map(action => html`<button role="menuitem" onClick=${() => (shut(), act(action.move))}>${action.text}</button>`)}
    </div>`}
  </div>`;
}

/** Which value can still win. */
function Race({ picture: { race, ballots } }) {
  const { of } = colours(ballots);
  return html`<h2>${race.title}</h2>
    ${race.note && html`<p>${race.note}</p>`}
    ${race.values.map(value => html`<div class="runner">
      <b style=${`color:${of(value.ballot)}`}>${value.value}</b>
      <span class="pips">${Array.from({ length: race.acceptors }, (_, i) => html`<i class="pip" style=${`border-color:${of(value.ballot)};background:${i < value.votes ? of(value.ballot) : "none"}`} />`)}
        ${value.votes} of ${race.acceptors} accepted</span>
      <p>${value.note}</p>
    </div>`)}`;
}

const paint = (cell, of) => (!cell ? "" : cell.ballot ? `background:${of(cell.ballot)};color:var(--on);` : "background:var(--ink);color:var(--card);");

/** The race and the disks below the lanes. */
function Under({ picture, aside }) {
  const { race, slots, lanes } = picture, { of } = colours(picture.ballots);
  const used = slots.map((_, i) => i).filter(i => i === 0 || lanes.some(lane => lane.cells[i]));
  return html`<div class="under">
    ${(race || aside) && html`<div class="race">${race ? html`<${Race} picture=${picture} />` : aside}</div>`}
    <table><tr><td /><td />${used.map(i => html`<td>slot ${slots[i]}</td>`)}</tr>
      ${lanes.map(lane => html`<tr class=${lane.group}><th>${lane.id}</th><td>${rich(lane.says.replace("\n", "; "))}</td>
        ${used.map(i => lane.cells[i]).map(cell => html`<td class="held" style=${paint(cell, of)}>${cell?.ballot && `${cell.ballot}: `}${cell?.value}</td>`)}</tr>`)}</table>
  </div>`;
}

/** The race and the disks beside the lanes. */
function Table({ picture, place, aside }) {
  const { race, slots, lanes } = picture, { y, row } = place, { of } = colours(picture.ballots);
  const acceptors = lanes.filter(lane => lane.group === "acceptors"), learners = lanes.filter(lane => lane.group === "learners");
  const part = 100 / slots.length, left = i => `calc(12px + (100% - 20px) * ${(i * part) / 100})`, wide = `calc((100% - 20px) * ${part / 100} - 6px)`;
  const high = Math.max(27, Math.min(40, row - 6)), above = lane => y[lane.id] - row / 2;
  return html`<div class="table">
    <div class="race" style=${`max-height:${above(acceptors[0]) - 46}px;overflow:auto`}>${race ? html`<${Race} picture=${picture} />` : aside}</div>
    <div class="group" style=${`left:14px;top:${above(acceptors[0]) - 33}px`}><b>Accepted, on their disks</b></div>
    ${slots.map((slot, i) => html`<div class="group" style=${`left:${left(i)};width:${wide};text-align:center;top:${above(acceptors[0]) - 16}px`}>slot ${slot}</div>`)}
    ${learners.length > 0 && html`<div class="group" style=${`left:14px;top:${above(learners[0]) - 15}px`}><b>Learned</b></div>`}
    ${[...acceptors, ...learners].flatMap(lane => lane.cells.map((cell, i) => {
      const colour = paint(cell, of);
      return html`<div class=${cell ? "cell" : "cell none"} style=${`${colour}left:${left(i)};top:${y[lane.id] - high / 2}px;width:${wide};height:${high}px`}>
        ${cell && html`${cell.value}<small>${cell.ballot ?? "learned"}</small>`}</div>`;
    }))}
  </div>`;
}

/** All moments; those to come are hollow. */
export function Track({ told, step, ballots, go }) {
  const [box, width] = useWidth();
  const { of } = colours(ballots), gap = (width - 28) / Math.max(told.length - 1, 1), x = i => 14 + i * gap, wide = Math.max(4, Math.min(18, gap));
  const mark = moment => ({
    chosen: html`<text y="-12" text-anchor="middle" font-size="12" fill="var(--ink)">✓</text>`,
    broken: html`<text y="-12" text-anchor="middle" font-size="15" font-weight="700" fill="var(--bad)">!</text>`,
    trouble: html`<text y="-12" text-anchor="middle" font-size="12" fill="var(--soft)">×</text>`,
    ballot: html`<path d="M-.8 -9v-12h12l-3.4 3.4 3.4 3.4h-12" fill=${ballots.includes(moment.ballot) ? of(moment.ballot) : "var(--faint)"} />`,
  })[moment.mark];
  return html`<div class="track" ref=${box}><svg width=${width} height="46" aria-hidden="true">
    <line x1="14" x2=${width - 14} y1="27" y2="27" stroke="var(--lane)" stroke-width="5" stroke-linecap="round" />
    ${step > 0 && html`<line x1="14" x2=${x(step - 1)} y1="27" y2="27" stroke="var(--ink)" stroke-width="5" stroke-linecap="round" />`}
    ${told.map((moment, i) => html`<g class="stop" transform=${`translate(${x(i)} 27)`} onClick=${() => go(i + 1)}><title>${moment.what}</title>
      <rect x=${-wide / 2} y="-23" width=${wide} height="44" fill="transparent" />
      <circle r=${i === step - 1 ? 8.5 : Math.min(5, wide / 2.6)} fill=${i < step ? "var(--ink)" : "var(--card)"} stroke=${i < step ? "var(--ink)" : "var(--faint)"} stroke-width="1.6" />
      ${mark(moment)}</g>`)}
  </svg></div>`;
}

const legend = (picture, text) => html`<span><svg width="34" height="16">${picture}</svg>${text}</span>`;

/** What lines and colours mean. */
export const Legend = () => html`<div class="legend">
  ${legend(html`<path d="M0 8h30" stroke="var(--soft)" stroke-dasharray="5 4" stroke-width="1.6" />`, "Phase 1: prepare, promise")}
  ${legend(html`<rect width="32" height="14" y="1" fill="var(--b1t)" /><rect width="3" height="16" fill="var(--b1)" />`, "keeps that promise")}
  ${legend(html`<path d="M0 8h30" stroke="var(--soft)" stroke-width="2.4" />`, "Phase 2: accept, accepted")}
  ${legend(html`<rect width="32" height="16" rx="5" fill="var(--b1)" />`, "accepted, on disk")}
  ${legend(html`<path d="M0 8h30" stroke="var(--b1)" stroke-width="9" />`, "believes it leads")}
  ${legend(html`<rect width="15" height="14" y="1" fill="var(--b1)" /><rect x="17" width="15" height="14" y="1" fill="var(--b2)" />`, "a proposal number")}
</div>`;
