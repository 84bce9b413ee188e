// A live cluster: the verdict first, then the same lanes over the last minutes. The server sends a
// picture four times a second; this only draws it.
// @ts-check
import { html, useEffect, useRef, useState } from "./dom.js";
import { caption, cross, layout } from "./draw.js";
import { POWER, rich, Trouble, useWidth } from "./board.js";
import { token } from "./engine.js";

const GROUPS = { proposer: "proposers", acceptor: "acceptors", learner: "learners" };

async function order(what) {
  const response = await fetch(`live${token}`, { method: "POST", body: JSON.stringify(what) });
  return response.ok ? "" : response.text();
}

const clock = ago => new Date(Date.now() - ago).toLocaleTimeString([], { hour12: false });
const grouped = number => number.toLocaleString("en-US");

export function Live({ height, record }) {
  const [asks, setAsks] = useState(false);
  const [scene, setScene] = useState(null), [gone, setGone] = useState(false), [trouble, setTrouble] = useState("");
  useEffect(() => {
    const stream = new EventSource(`live${token}`);
    // Only the newest picture is drawn, once per frame. A slow machine would otherwise fall ever
    // further behind the stream, and stop answering clicks.
    let frame = 0, newest = "";
    const show = () => ((frame = 0), setScene(markCutOff(JSON.parse(newest))));
    stream.onmessage = event => ((newest = event.data), (frame ||= requestAnimationFrame(show)), setGone(false));
    stream.onerror = () => setGone(true);
    return () => (stream.close(), cancelAnimationFrame(frame));
  }, []);
  const act = async what => setTrouble(await order(what));
  if (!scene) return html`<main><p class="soft">${gone ? "Open the address that synod-view printed, with its token. If it has ended, start it again." : "Asking the cluster …"}</p></main>`;
  const { verdict, leader, work } = scene;
  return html`<main>
    <section class="lesson wide">
      <div><h1 class=${verdict.mood}>${gone ? "synod-view has ended." : rich(verdict.sentence)}</h1><p>${gone ? "This is the last known state." : rich(verdict.reason)}
        ${scene.owned && html`<label class="switch"><input type="checkbox" checked=${scene.allowed_s > 0} onChange=${event => act({ allow: event.target.checked })} />
          ${scene.allowed_s > 0 ? `Kill and restart: for ${Math.ceil(scene.allowed_s / 60)} min` : "Read-only. Switch on to kill processes."}</label>`}</p></div>
      <div class="figures">
        <button class="small" id="minute" disabled=${asks} onClick=${() => (setAsks(true), record())}>${asks ? "Asking all processes …" : "Step through this minute"}</button>
        <span class="cluster" title=${scene.name}><b>${scene.name}</b>cluster</span>
        <span><b>${work.per_s === null ? "–" : grouped(work.per_s)}</b>${work.unit}</span>
        ${work.half_within_us !== null && html`<span><b>${ms(work.half_within_us)}</b>p50 until chosen</span><span><b>${ms(work.most_within_us)}</b>p99</span>`}
        <span><b>${leader ? leader.id : "nobody"}</b>${leader ? `leads, at ${leader.ballot}` : "leads"}</span>
      </div>
    </section>
    <${Trouble} text=${trouble} />
    <${Sides} partition=${currentPartition(scene)} />
    <${Resources} ...${scene.resources} />
    <${Board} scene=${scene} height=${height - 470} act=${scene.allowed_s > 0 ? act : null} />
    <${Journey} />
  </main>`;
}

const sideName = index => `side ${index + 1}`;
const currentPartition = scene => scene.partitions.find(partition => partition.to_ms === null);

/** A member that is cut off would otherwise be described as up to date while it lacks only a few slots. */
function markCutOff(scene) {
  for (const lane of scene.lanes) {
    const side = currentPartition(scene)?.sides.findIndex(members => members.includes(lane.id));
    if (side > 0 && !lane.notable) Object.assign(lane, { words: `cut off, on ${sideName(side)}`, notable: true, since_ms: null });
  }
  return scene;
}

/** The members on each side of the current partition. */
const Sides = ({ partition }) => partition && html`<section class="partition" aria-label="The sides of the partition">
  ${partition.sides.map((side, index) => html`${index > 0 && html`<i role="separator" />`}
    <p><span>${sideName(index)}</span> <b>${side.join(" ")}</b></p>`)}</section>`;

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const usage = ({ used_bytes, limit_bytes }) => limit_bytes
  ? html`<meter value=${used_bytes / limit_bytes} high="0.8" /> ${size(used_bytes)} of ${size(limit_bytes)}`
  : `none; ${size(used_bytes)} stored`;

const diskUsage = ({ free_bytes, total_bytes }) => total_bytes
  ? html`${usage({ used_bytes: Math.max(0, total_bytes - free_bytes), limit_bytes: total_bytes })}, `
  : "";

/** Disk and memory are those of the process that is closest to its limit. */
const Resources = ({ quota, disk, memory }) => html`<section class="resources">
  <span><b>Quota</b> ${quota ? usage(quota) : "unknown"}</span>
  <span><b>Disk</b> ${disk ? html`${diskUsage(disk)}${size(disk.free_bytes)} free at ${disk.id}` : "unknown"}</span>
  <span><b>Memory</b> ${memory ? html`${usage(memory)} at ${memory.id}` : "unknown"}</span></section>`;

/** Milliseconds between two journeys, unless somebody looks at one. */
const JOURNEY_MS = 4000;
const ms = us => `${(us / 1000).toFixed(us < 9950 ? 2 : 0)} ms`;

/** The steps up to the answer, or up to the votes if nobody waits for one. What comes later is work left over. */
function needed(steps) {
  const answer = steps.find(({ to }) => to?.[0] === "c") ?? steps.find(({ brief }) => brief?.Chosen);
  const end = answer ? answer.arrived_us ?? answer.sent_us : Infinity;
  return steps.filter(step => (step.to_us ?? step.arrived_us ?? step.sent_us) <= end);
}

/** One slot of just now, from the first message to the answer. */
function Journey() {
  const [journey, setJourney] = useState(null), [said, setSaid] = useState(""), looks = useRef(false), box = useRef(null);
  useEffect(() => {
    // One request at a time: a browser has six connections to a server, and slow requests would take all.
    let isPending = false;
    const ask = async () => {
      if (looks.current || isPending) return;
      isPending = true;
      const found = await fetch(`journey${token}`).then(response => response.ok && response.json()).catch(() => null);
      isPending = false;
      if (found) setJourney(found);
    };
    ask();
    const timer = setInterval(ask, JOURNEY_MS);
    return () => clearInterval(timer);
  }, []);
  if (!journey) return null;
  const width = (box.current?.clientWidth ?? innerWidth - 50) - 36, left = 74, row = 20;
  const steps = needed(journey.steps).map(step => step.kind === "disk" ? step : { ...step, sent_us: step.sent_us ?? step.arrived_us, arrived_us: step.arrived_us ?? step.sent_us });
  const who = [...new Set(steps.flatMap(step => (step.kind === "disk" ? [step.who] : [step.from, step.to])))];
  who.sort((a, b) => "cpal".indexOf(a[0]) - "cpal".indexOf(b[0]) || a.localeCompare(b));
  const end = Math.max(1, ...steps.map(step => step.to_us ?? step.arrived_us)), x = us => left + (us / end) * (width - left - 40), y = id => 12 + who.indexOf(id) * row;
  const tell = step => ({ tabindex: 0, onPointerEnter: () => setSaid(step), onFocus: () => setSaid(step) });
  return html`<section class="journey" ref=${box} onPointerEnter=${() => (looks.current = true)} onPointerLeave=${() => (looks.current = false)}>
    <h2>A recent slot: ${ms(end)} <small>${said ? html`<b>${said.what}</b> ${said.why}` : `slot ${grouped(journey.slot)}; point at a line to read it`}</small></h2>
    <svg width=${width} height=${who.length * row + 6} role="img" aria-label=${steps.filter(step => step.what).map(step => step.what).join(" ")}>
      ${who.map(id => html`<text x="0" y=${y(id) + 4} font-size="12" font-weight="650" fill="var(--ink)">${id[0] === "c" ? "client" : id}</text>
        <line x1=${left - 8} x2=${width - 10} y1=${y(id)} y2=${y(id)} stroke="var(--lane)" stroke-width="4" />`)}
      ${steps.filter(step => step.kind !== "disk").map(step => html`<g class="leg" ...${tell(step)}>
        <path d=${`M${x(step.sent_us)} ${y(step.from)}L${x(step.arrived_us)} ${y(step.to)}`} stroke="transparent" stroke-width="9" />
        <path d=${`M${x(step.sent_us)} ${y(step.from)}L${x(step.arrived_us)} ${y(step.to)}`} stroke="var(--b2)" stroke-width="1.6" /><circle cx=${x(step.arrived_us)} cy=${y(step.to)} r="3.2" fill="var(--b2)" /></g>`)}
      ${steps.filter(step => step.kind === "disk").map(step => html`<rect x=${x(step.from_us)} width=${Math.max(2, x(step.to_us) - x(step.from_us))} y=${y(step.who) - 7} height="14" rx="3" fill="var(--ink)" />
        ${x(step.to_us) - x(step.from_us) > 130 && html`<text x=${(x(step.from_us) + x(step.to_us)) / 2} y=${y(step.who) + 4} text-anchor="middle" font-size="10.8" font-weight="600" fill="var(--card)">writes to disk: ${ms(step.to_us - step.from_us)}</text>`}`)}
    </svg></section>`;
}

/** The lanes. With less room the events and the slots move below them, and then the words about each process. */
function Board({ scene, height, act }) {
  const lanes = [{ id: "all", group: "clients" }, ...scene.lanes.map(lane => ({ ...lane, group: GROUPS[lane.role] }))];
  const [box, width] = useWidth(), isWide = width >= 1100, isNarrow = width < 600;
  const place = layout(lanes, isWide ? height : 0, isNarrow ? 32 : 28), heads = isNarrow ? 74 : 262, side = isWide ? 286 : 0;
  const numbers = Object.fromEntries(scene.ballots.map(ballot => [ballot.name, ballot.number]));
  const of = ballot => (ballot in numbers ? `var(--b${(numbers[ballot] % 3) + 1})` : "var(--faint)");
  const tint = ballot => (ballot in numbers ? `var(--b${(numbers[ballot] % 3) + 1}t)` : "var(--lane)");
  return html`<section class=${isNarrow ? "board minutes narrow" : "board minutes"} ref=${box} style=${`grid-template-columns:${heads}px minmax(0,1fr) ${side}px`}>
    <div class="heads" style=${`height:${place.height + 24}px`}>${place.captions.map(caption)}
      <div class="head" style=${`top:${place.y.all - 21}px`}><span class="id">all</span><span class="says">${scene.work.unit}</span></div>
      ${scene.lanes.map(lane => html`<${Head} key=${lane.id} lane=${lane} at=${place.y[lane.id]} act=${act} />`)}</div>
    <div class="lanes">${width > 0 && html`<${Minutes} scene=${scene} place=${place} width=${width - heads - side} of=${of} tint=${tint} />`}</div>
    <${isWide ? Side : Under} hasWords=${isNarrow} scene=${scene} place=${place} of=${of} />
  </section>`;
}

function words(lane) {
  const text = rich(lane.since_ms === null ? lane.words : `${lane.words} since ${clock(lane.since_ms)}`);
  return lane.notable ? html`<b>${text}</b>` : text;
}

function Head({ lane, at, act }) {
  const down = lane.up === false;
  return html`<div class=${lane.notable ? "head hot" : "head"} style=${`top:${at - 21}px`} title=${lane.why.join(" ").replaceAll("`", "")}>
    <span class="id">${lane.id}</span><span class="says">${words(lane)}</span>
    ${act && html`<span class="tools"><button aria-label=${`${down ? "Start" : "Kill"} ${lane.id}`} title=${`${down ? "Start" : "Kill"} ${lane.id}`}
      onClick=${() => act({ [down ? "start" : "kill"]: lane.id })}>${POWER}</button></span>`}
  </div>`;
}

/** Pixels that a label of the time axis needs. */
const LABEL = 72;

/** The last minutes. */
function Minutes({ scene, place, width, of, tint }) {
  const { y, height, row } = place, x = ago => width - 14 - (ago / scene.window_ms) * (width - 20), now = x(0);
  const below = [], above = [];
  const note = (at, line, text) => html`<text class="halo" stroke="var(--card)" x=${at} y=${line + 4}
    font-size="11.5" font-weight="600" fill="var(--ink)">${text}</text>`;
  const seconds = scene.work.seconds, most = Math.max(1, ...seconds.map(Number)), high = Math.min(30, row - 4);
  const point = (value, i) => [x((seconds.length - i - 0.5) * 1000), y.all + high / 2 - (Number(value) / most) * high];
  const line = seconds.map((value, i) => [value, point(value, i)]).filter(([value]) => value !== null).map(([, at]) => at.join(" ")).join("L");
  if (line) below.push(html`<path d=${`M${line}L${now} ${y.all + high / 2}L${line.split("L")[0].split(" ")[0]} ${y.all + high / 2}Z`} fill="var(--lane)" /><path d=${`M${line}`} fill="none" stroke="var(--soft)" stroke-width="1.4" />`);
  // The labels stand above the curve, newest first. An older label that would cover a newer one is left out.
  let free = Infinity;
  for (const gap of scene.gaps) {
    const long = gap.words.length * 7, at = Math.max(0, Math.min(x(gap.from_ms), now - 4 - long));
    below.push(html`<path d=${`M${x(gap.from_ms)} ${y.all - high / 2 - 4}v${high + 4}`} stroke="var(--bad)" stroke-width="1.4" />`);
    if (at + long < free) above.push(note((free = at), y.all - high / 2 - 12, gap.words));
  }
  // A band marks each lane that is cut off from the side with most acceptors.
  for (const { from_ms, to_ms, sides } of scene.partitions) {
    const from = Math.max(0, x(from_ms)), to = x(to_ms ?? 0);
    for (const { id } of scene.lanes) {
      const side = sides.findIndex(members => members.includes(id));
      if (side < 1 || to <= from) continue;
      below.push(html`<rect class="cut-off" data-id=${id} x=${from} width=${to - from} y=${y[id] - row / 2 + 2} height=${row - 4} rx="4" />`);
      if (to - from > 48) above.push(note(to - 42, y[id], sideName(side)));
    }
  }
  for (const lane of scene.lanes) {
    const at = y[lane.id], thick = lane.role === "acceptor" ? Math.min(13, row * 0.4) : 5;
    let last = null;
    for (const span of lane.spans) {
      const from = Math.max(0, x(span.from_ms)), long = Math.max(1, x(span.to_ms) - from);
      if (span.doing === "down") {
        below.push(html`<line x1=${from} x2=${from + long} y1=${at} y2=${at} stroke="var(--faint)" stroke-dasharray="1 6" stroke-width="2.4" stroke-linecap="round" />`);
        above.push(html`<g transform=${`translate(${from} ${at})`}><circle r="8" fill="var(--ink)" stroke="var(--card)" stroke-width="1.5" />${cross("var(--card)", 1.8)}</g>`);
        continue;
      }
      const leads = span.doing === "leads", voter = lane.role === "acceptor" && span.ballot;
      below.push(html`<rect x=${from} width=${long} y=${at - (leads ? 9 : thick) / 2} height=${leads ? 9 : thick} fill=${leads ? of(span.ballot) : voter ? tint(span.ballot) : "var(--lane)"} />`);
      if (span.doing === "behind") below.push(html`<rect x=${from} width=${long} y=${at - thick / 2} height=${thick} fill="url(#behind)" />`);
      if (voter && last && last !== span.ballot) above.push(html`<rect x=${from - 1} width="3" y=${at - thick / 2 - 4} height=${thick + 8} rx="1" fill=${of(span.ballot)} />`);
      if (leads && long > 70) above.push(html`<text x=${from + 8} y=${at - 8} font-size="10.8" font-weight="600" fill=${of(span.ballot)}>${span.ballot}</text>`);
      last = span.ballot ?? last;
    }
  }
  // The finest scale whose labels don't touch.
  const unit = [10, 20, 30, 60, 120, 300].map(seconds => seconds * 1000).find(unit => now - x(unit) >= LABEL) ?? scene.window_ms;
  const marks = Array.from({ length: Math.floor(scene.window_ms / unit) }, (_, i) => (i + 1) * unit).filter(ago => x(ago) >= LABEL / 2 - 8);
  return html`<svg width=${width} height=${height + 24} style="display:block" role="img" aria-label="The last minutes of each process">
    <defs><pattern id="behind" width="8" height="8" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect width="4" height="8" fill="var(--card)" opacity=".75" /></pattern></defs>
    ${below}${above}
    ${marks.map(ago => html`<text x=${x(ago)} y=${height + 10} font-size="11" text-anchor="middle" fill="var(--faint)">${unit >= 60000 ? `${ago / 60000} min ago` : `${ago / 1000} s ago`}</text>`)}
    <text x=${now} y=${height + 10} font-size="11" text-anchor="end" fill="var(--faint)">now</text>
  </svg>`;
}

const Happened = ({ scene }) => html`<h2>What happened</h2>
  ${scene.happened.length === 0 && html`<p>No events so far.</p>`}
  ${scene.happened.slice(0, 12).map(({ ago_ms, sentence }) => html`<p><time>${clock(ago_ms)}</time> ${rich(sentence)}</p>`)}`;

/** The scene has up to 40 columns of slots. A cell shows three, so that square cells fit. */
const PER_CELL = 3, CELLS = 14;

/** Which of the newest slots a process has. A cell is filled if it has all of that cell's slots. */
function Slots({ scene: { columns }, lane, of, style = "" }) {
  const cells = Array.from({ length: Math.ceil(columns.length / PER_CELL) }, (_, i) => {
    const end = Math.min((i + 1) * PER_CELL, columns.length), { last, ballot } = columns[end - 1], has = end <= lane.columns;
    return html`<i title=${`${lane.id} ${has ? "has" : "lacks some of"} slots ${grouped(columns[i * PER_CELL].first)} to ${grouped(last)}`}
      style=${has ? `border:0;background:${lane.role === "learner" ? "var(--soft)" : of(ballot)}` : ""} />`;
  });
  const says = lane.columns < columns.length ? `lacks slot ${grouped(columns[lane.columns].last)}` : "has the newest slots";
  return html`<div class="slots" style=${`--cells:${CELLS};${style}`} role="img" aria-label=${`${lane.id} ${says}`}>${cells}</div>`;
}

/** The numbers of the first and the last slot that the cells show. */
const Axis = ({ scene: { columns }, style = "" }) => columns.length > 0 && html`<div class="slots" style=${`--cells:${CELLS};${style}`}>
  <span>slots ${grouped(columns[0].first)} to ${grouped(columns.at(-1).last)}</span></div>`;

const scale = ({ columns: [column] }) => column && `a cell: up to ${grouped((column.last - column.first + 1) * PER_CELL)} slots; hollow: missing`;

/** What happened, and who has which of the newest slots, beside the lanes. */
function Side({ scene, place, of }) {
  const first = scene.lanes.find(lane => lane.role === "acceptor"), top = first ? place.y[first.id] - place.row / 2 - 30 : 200;
  return html`<div class="table">
    <div class="race" style=${`max-height:${top - 16}px;overflow:auto`}><${Happened} scene=${scene} /></div>
    <div class="group" style=${`left:14px;top:${top}px`}><b>Slots on their disks</b></div>
    <${Axis} scene=${scene} style=${`top:${top + 17}px`} />
    ${scene.lanes.filter(lane => lane.columns !== null).map(lane => html`<${Slots} scene=${scene} lane=${lane} of=${of} style=${`top:${place.y[lane.id] - 8}px`} />`)}
    <div class="group" style=${`left:14px;top:${place.height + 1}px`}>${scale(scene)}</div>
  </div>`;
}

/** The same below the lanes. */
const Under = ({ scene, of, hasWords }) => html`<div class="under">
  <table><tr><td />${hasWords && html`<td />`}<td><b>Slots on their disks</b><${Axis} scene=${scene} /></td></tr>
    ${scene.lanes.filter(lane => hasWords || lane.columns !== null).map(lane => html`<tr><th>${lane.id}</th>${hasWords && html`<td>${words(lane)}</td>`}
      <td class="bar">${lane.columns !== null && html`<${Slots} scene=${scene} lane=${lane} of=${of} />`}</td></tr>`)}
    <tr><td /><td colspan="2">${scale(scene)}</td></tr></table>
  <div class="race"><${Happened} scene=${scene} /></div>
</div>`;

/** Shown where no cluster is watched. */
export const NoCluster = () => html`<main class="words"><h1>Live cluster</h1>
  <p>Start <code>synod-view demo</code> to see a new cluster on this machine, and to kill its processes from here.</p>
  <p>Start <code>synod-view live --cluster FILE</code> to watch one that runs.</p></main>`;
