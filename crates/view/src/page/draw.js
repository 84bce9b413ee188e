// The lanes: a pure function of the picture. Time runs to the right, up to the black line, which is
// now. Behind it each message waits in the lane of its receiver.
// @ts-check
import { html } from "./dom.js";

/** Width of the column in which messages wait, and its width once they name their slots. */
const DOOR = 240, LOG_DOOR = 300;
/** Height of a message that waits. */
const CHIP = 25;
/** Free space before the black line. */
const ROOM = 58;
const CAPTION = 23;

const GROUPS = {
  clients: ["Clients", "ask"],
  proposers: ["Proposers", "propose values"],
  acceptors: ["Acceptors", "promise and accept"],
  learners: ["Learners", "learn what is chosen"],
};

/** Where each lane lies, at `least` pixels high: its middle, and the captions of the groups. A lane grows with the messages `waiting` in it. */
export function layout(lanes, height, least = 33, waiting = []) {
  const groups = [...new Set(lanes.map(lane => lane.group))];
  const row = Math.max(least, Math.min(56, (height - groups.length * CAPTION - 14) / lanes.length));
  const y = {}, captions = [];
  let at = 8;
  for (const group of groups) {
    captions.push({ group, at: at + 3 });
    at += CAPTION;
    for (const lane of lanes.filter(lane => lane.group === group)) {
      const high = Math.max(row, CHIP * waiting.filter(letter => letter.to === lane.id).length);
      y[lane.id] = at + high / 2 - 4;
      at += high;
    }
  }
  return { row, y, captions, height: at + 6 };
}

export const caption = ({ group, at }) => html`
  <div class="group" style=${`top:${at}px`}><b>${GROUPS[group][0]}</b> <span>${GROUPS[group][1]}</span></div>`;

/** The colour of a ballot, and its tint. Colours return after three ballots; names never do. */
export const colours = ballots => ({
  of: ballot => (ballot ? `var(--b${(ballots.indexOf(ballot) % 3) + 1})` : "var(--soft)"),
  tint: ballot => `var(--b${(ballots.indexOf(ballot) % 3) + 1}t)`,
});

export const cross = (colour, width) =>
  html`<path d="M-3.2 -3.2 3.2 3.2M3.2 -3.2-3.2 3.2" stroke=${colour} stroke-width=${width} />`;

/** A name on a lane. */
const pill = (x, y, width, text, colour, full) => html`<g transform=${`translate(${x} ${y})`}>
    <rect y="-10" width=${width} height="20" rx="10" fill=${full ? colour : "var(--card)"} stroke=${colour} stroke-width="1.4" />
    <text x=${width / 2} y="4" text-anchor="middle" font-size="11.5" font-weight="600" fill=${full ? "var(--on)" : colour}>${text}</text>
  </g>`;

/** Where a message ended that wasn't taken. */
const badge = (x, y, text, dark) => html`<g transform=${`translate(${x} ${y})`}>
  <circle r="9" fill=${dark ? "var(--ink)" : "var(--card)"} stroke=${dark ? "var(--card)" : "var(--soft)"} stroke-width="1.5" />
  ${cross(dark ? "var(--card)" : "var(--soft)", 1.9)}
  <text class="halo" stroke="var(--card)" x=${dark ? 4 : 13} y=${dark ? 31 : 4} text-anchor=${dark ? "middle" : "start"}
    font-size="11.5" font-weight="600" fill=${dark ? "var(--ink)" : "var(--soft)"}>${text}</text>
</g>`;

/** All lanes with what happened on them. `act` is called with a move. */
export function Lanes({ picture, place, width, hasDoors, hot, pulses, act }) {
  const door = picture.letters.some(letter => letter.names_slots) ? LOG_DOOR : DOOR;
  const { y, height, row } = place, now = picture.at, edge = width - (hasDoors ? door : 12);
  const unit = Math.max(30, Math.min(62, (edge - ROOM - 92) / Math.max(now - 1, 1)));
  const x = time => edge - ROOM - (now - time) * unit;
  const { of, tint } = colours(picture.ballots);
  const below = [], above = [];

  for (const lane of picture.lanes) {
    const at = y[lane.id], thick = lane.group === "acceptors" ? Math.min(16, row * 0.36) : 5;
    below.push(html`<line x1="0" x2=${edge} y1=${at} y2=${at} stroke="var(--lane)" stroke-width=${thick} />`);
    lane.promises.forEach(([from, ballot], i) => {
      if (!ballot) return;
      const until = lane.promises[i + 1] ? x(lane.promises[i + 1][0]) : edge, start = x(from);
      below.push(html`<rect x=${start} width=${Math.max(0, until - start)} y=${at - thick / 2} height=${thick} fill=${tint(ballot)} />
        <rect x=${start} width="3" y=${at - thick / 2 - 4} height=${thick + 8} rx="1" fill=${of(ballot)} />`);
      const dies = lane.gone.find(([dead]) => dead >= from);
      if ((dies ? Math.min(until, x(dies[0])) : until) - start > 84 && start > -4 && row > 36)
        above.push(html`<text class="halo" stroke=${tint(ballot)} x=${start + 8} y=${at + 3.8} font-size="10.8" font-weight="500" fill=${of(ballot)}>promised ${ballot}</text>`);
    });
    for (const [from, to, ballot] of lane.leads)
      below.push(html`<rect x=${x(from)} width=${(to === null ? edge : x(to)) - x(from)} y=${at - 4.5} height="9" rx="2" fill=${of(ballot)} />`);
    for (const [from, to] of lane.gone) {
      const end = to === null ? edge : x(to);
      below.push(html`<rect x=${x(from)} width=${end - x(from)} y=${at - 10} height="20" fill="var(--card)" />
        <line x1=${x(from)} x2=${end} y1=${at} y2=${at} stroke="var(--faint)" stroke-dasharray="1 6" stroke-width="2.4" stroke-linecap="round" />`);
      above.push(badge(x(from), at, lane.state === "paused" && to === null ? "paused" : "", true));
    }
  }

  const doors = {}, named = new Set(), names = [], losses = [];
  picture.letters.forEach((letter, i) => {
    const x1 = x(letter.sent), y1 = y[letter.from], colour = of(letter.ballot);
    const line = { fill: "none", stroke: colour, "stroke-width": letter.kind === "vote" ? 2.2 : 1.5, opacity: letter.kind === "vote" ? 0.95 : 0.6,
      "stroke-dasharray": letter.kind === "promise" ? "5 4" : undefined };
    const name = letter.from + letter.text + letter.sent;
    if (letter.asks && x1 > 20 && !named.has(name)) {
      named.add(name);
      const client = letter.from[0] === "c";
      names.unshift([x1, y1 - (client ? 0 : Math.min(15, row * 0.36)), client ? letter.order ?? letter.text : letter.text, colour, letter.kind === "vote"]);
    }
    if (letter.end === null) {
      (doors[letter.to] ??= []).push({ letter, i, x1, y1, line, colour });
      return;
    }
    const side = Math.sign(y[letter.to] - y1);
    let x2 = x(letter.end), y2 = y[letter.to] - side * (letter.to[0] === "a" ? 9 : 6);
    if (letter.fate === "lost") {
      // It ends between two lanes, where nothing else is written.
      const crossed = Object.values(y).filter(at => (at - y1) * (at - y[letter.to]) < 0), last = crossed.sort((a, b) => side * (b - a))[0] ?? y1;
      const part = ((last + y[letter.to]) / 2 - y1) / (y[letter.to] - y1);
      [x2, y2] = [x1 + (x2 - x1) * part, y1 + (y[letter.to] - y1) * part];
      below.push(html`<path d=${`M${x1} ${y1}L${x2} ${y2}`} ...${line} />`);
      if (x2 > 9) losses.push([x2, y2]);
      return;
    }
    const angle = Math.atan2(y2 - y1, x2 - x1), wing = turn => `${x2 - 8 * Math.cos(angle + turn)} ${y2 - 8 * Math.sin(angle + turn)}`;
    below.push(html`<path d=${`M${x1} ${y1}L${x2} ${y2}`} ...${line} />
      <path d=${`M${wing(0.42)}L${x2} ${y2}L${wing(-0.42)}`} fill="none" stroke=${colour} stroke-width="1.9" />`);
    // On narrow lanes, the word would lie under the next refusal.
    const covers = other => row < 40 && other.fate === "refused" && y[other.to] > y[letter.to] && Math.abs(x(other.end) - x2) < 36;
    if (letter.fate === "refused") above.push(badge(x2, y2, picture.letters.some(covers) ? "" : "refused", true));
    if (letter.fate === "redirected" && x2 > 40)
      above.push(html`<text class="halo" stroke="var(--card)" x=${x2} y=${y[letter.to] + 16} text-anchor="middle" font-size="11.5" fill="var(--soft)">not the leader</text>`);
  });

  // Words never cover each other: an older one gives way.
  const free = {};
  for (const [sent, at, text, colour, full] of names) {
    const long = text.length * 6.6 + 15, end = Math.min(Math.max(sent + (full ? long * 0.7 : 12), long + 3), (free[at] ?? edge) - 2);
    if (end > long && end > sent - 40) above.push(pill((free[at] = end - long), at, long, text, colour, full));
  }
  for (const [left, at] of losses) above.push(badge(left, at, losses.some(([x, y]) => Math.abs(y - at) < 12 && x > left && x < left + 50) ? "" : "lost"));

  for (const vote of picture.votes) {
    // One request may fill several slots. Its first two values share a label.
    const together = picture.votes.filter(({ acceptor, at }) => acceptor === vote.acceptor && at === vote.at);
    if (together[0] !== vote) continue;
    const text = together.slice(0, 2).map(({ value }) => value).join(", ") + (together[2] ? ", …" : "");
    const length = text.length * 7.2 + 18, colour = of(vote.ballot), fresh = vote.acceptor === hot && vote.at > now - 0.9;
    above.push(html`<g transform=${`translate(${Math.min(x(vote.at) - 6, edge + 6 - length)} ${y[vote.acceptor]})`}>
      ${fresh && html`<rect x="-5" y="-17" width=${length + 10} height="34" rx="11" fill="none" stroke=${colour} stroke-width="2" opacity=".45" />`}
      <rect y="-12" width=${length} height="24" rx="7" fill=${colour} stroke="var(--card)" stroke-width="1.5" />
      <text x=${length / 2} y="4.4" text-anchor="middle" font-size="12.5" font-weight="650" fill="var(--on)">${text}</text>
    </g>`);
  }

  const chips = Object.entries(doors).sort(([one], [other]) => y[one] - y[other]).flatMap(([to, waiting]) => {
    const gap = hasDoors ? CHIP : 0;
    return waiting.map(({ letter, i, x1, y1, line, colour }, k) => {
      const at = y[to] + (k - (waiting.length - 1) / 2) * gap;
      below.push(html`<path d=${`M${x1} ${y1}L${edge} ${at}`} ...${line} />`);
      return html`<${Chip} key=${i} letter=${letter} x=${edge + 16} y=${at} length=${door - 32} colour=${colour} pulses=${pulses} act=${act} />`;
    });
  });
  return html`<svg width=${width} height=${height} style="display:block" role="group" aria-label="Messages between processes">
    ${below}
    ${hasDoors && html`<rect x=${edge} width=${door} height=${height} fill="var(--bg)" opacity=".8" />`}
    <line x1=${edge} x2=${edge} y1="0" y2=${height} stroke="var(--ink)" stroke-width="1.8" />
    ${above}
    <text x=${edge + 15} y="18" font-size="11.2" fill="var(--soft)"><tspan font-weight="650" fill="var(--ink)">On the way</tspan>${!chips.length ? ": nothing" : act ? ". Click: arrives. ×: lost." : ""}</text>
    ${hasDoors && chips}
  </svg>`;
}

/** A message that waits at its receiver's door. */
function Chip({ letter, x, y, length, colour, pulses, act }) {
  const move = letter.move;
  const does = (what, event) => {
    if (event.type === "click") event.stopPropagation();
    if (move) act?.(move + what);
  };
  const key = event => {
    const what = { Enter: "", " ": "", Delete: "x", Backspace: "x", x: "x", X: "x", 2: "*" }[event.key];
    if (what === undefined) return;
    event.preventDefault();
    does(what, event);
  };
  return html`<g class=${pulses && pulses === move ? "chip pulse" : "chip"} tabindex="0" role="button" transform=${`translate(${x} ${y})`} onClick=${event => does("", event)} onKeyDown=${key}
    data-move=${move} aria-disabled=${!move} aria-label=${`To ${letter.to} from ${letter.from}: ${letter.text}.${act ? " Enter: it arrives. X: it is lost. 2: it arrives twice." : ""}`}>
    <path d="M-15 0H0" stroke=${colour} stroke-width="1.5" />
    <rect class="box" y="-11" width=${length} height="22" rx="7" fill="var(--card)" stroke=${colour} stroke-width="1.5" />
    <text x="9" y="4.2" textLength=${letter.text.length * 7.5 > length - 32 ? length - 32 : undefined} lengthAdjust="spacingAndGlyphs" font-size="12" font-weight="600" fill=${colour}><tspan font-weight="450" fill="var(--soft)">${letter.from}: </tspan>${letter.text}</text>
    ${act && html`<g class="tool twice" onClick=${event => does("*", event)}><title>It arrives twice</title>
      <rect x=${length - 44} y="-9" width="22" height="18" fill="var(--card)" /><text x=${length - 33} y="4.4" font-size="11.5" text-anchor="middle" fill="var(--ink)">2×</text></g>
    <g class="tool lose" onClick=${event => does("x", event)}><title>It is lost</title>
      <rect x=${length - 20} y="-9" width="18" height="18" fill="var(--card)" /><text x=${length - 10} y="4.8" font-size="15" text-anchor="middle" fill="var(--ink)">×</text></g>`}
  </g>`;
}
