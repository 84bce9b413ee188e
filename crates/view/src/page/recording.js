// A minute of a real cluster, stepped through like a lesson. The whole picture is here at once, and
// is cut off at the moment that is shown: neither server nor cluster is asked.
// @ts-check
import { html, useEffect, useRef, useState } from "./dom.js";
import { Board, Legend, Track } from "./board.js";
import { contents, token } from "./engine.js";

/** Slots that the table has room for. */
const COLUMNS = 3;
/** Older arrows are beyond the left edge. */
const SEEN = 60;

/** The picture at the moment `now`: what was sent later is left out, what arrived later still waits. */
export function cut({ picture, says }, now) {
  // What began before the minute comes in from the left edge.
  const since = from => (from === 0 ? -SEEN * 9 : from);
  const begun = ([from]) => from <= now, ended = to => (to !== null && to <= now ? to : null), has = cell => cell && cell.at <= now;
  const known = picture.slots.map((_, i) => i).filter(i => picture.lanes.some(lane => has(lane.cells[i]))).slice(-COLUMNS);
  return {
    ...picture,
    at: now,
    slots: known.map(i => picture.slots[i]),
    lanes: picture.lanes.map(lane => ({
      ...lane,
      says: says[lane.id].findLast(begun)?.[1] ?? "",
      promises: lane.promises.filter(begun).map(([from, ballot]) => [since(from), ballot]),
      leads: lane.leads.filter(begun).map(([from, to, ballot]) => [since(from), ended(to), ballot]),
      gone: lane.gone.filter(begun).map(([from, to]) => [since(from), ended(to)]),
      cells: known.map(i => (has(lane.cells[i]) ? lane.cells[i] : null)),
    })),
    letters: picture.letters.filter(({ sent, end }) => sent <= now && (end === null || end > now - SEEN))
      .map(letter => (ended(letter.end) ? letter : { ...letter, end: null, fate: null })),
    votes: picture.votes.filter(vote => vote.at <= now),
  };
}

/** Asks for the last minute of the live cluster, or for the one in a file. */
export async function minute(file) {
  if (contents.alone) return { trouble: "A saved minute opens in synod-view itself: start `synod-view play`." };
  try {
    const response = await fetch(`minute${token}`, file === undefined ? {} : { method: "POST", body: file });
    return response.ok ? { recording: await response.json() } : { trouble: await response.text() };
  } catch {
    return { trouble: "synod-view isn't responding. Start it again." };
  }
}

/** Opens a file. */
export const Opener = ({ take }) => html`<label class="small file">${contents.alone ? "Open a lesson" : "Open a lesson or a saved minute"}
  <input type="file" accept=".json,.toml,.txt" onChange=${async ({ target }) => target.files[0] && (await take(target.files[0]), (target.value = ""))} /></label>`;

function save(recording) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([recording.file], { type: "application/json" }));
  link.download = "synod-minute.json";
  link.click();
  URL.revokeObjectURL(link.href);
}

const seconds = ms => `${(ms / 1000).toFixed(1)} s`;

export function Recorded({ recording, height }) {
  const { told, at_ms, picture } = recording, [step, setStep] = useState(recording.first_stop || Math.min(1, told.length));
  const go = to => setStep(Math.max(0, Math.min(told.length, to))), keys = useRef(null);
  keys.current = { ArrowRight: () => go(step + 1), ArrowLeft: () => go(step - 1) };
  useEffect(() => {
    const press = event => !event.altKey && !event.ctrlKey && !event.metaKey && keys.current[event.key]?.();
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
  const now = told[step - 1], notable = told.map((moment, i) => ({ ...moment, i })).filter(({ mark }) => mark === "ballot" || mark === "trouble");
  const aside = html`<h2>What happened</h2>
    ${notable.length === 0 && html`<p>No election, and no failure. Work on some slots is shown.</p>`}
    ${notable.map(({ what, i }) => html`<p><button class=${i < step ? "past" : ""} aria-current=${i === step - 1} onClick=${() => go(i + 1)}><time>${seconds(at_ms[i])}</time> ${what}</button></p>`)}`;
  return html`<main>
      <section class="lesson wide recorded">
        <div class="now" aria-live="polite"><h3>${now ? now.what : "The minute begins."}</h3>
          <p>${now ? html`<b>Why?</b> ${now.why}` : "Press Next, or the right arrow key."}</p></div>
        <button class="small" id="save" onClick=${() => save(recording)}>Save this minute</button></section>
      <${Board} picture=${cut(recording, step)} hot=${now?.who} aside=${aside} height=${height - 322} />
      <section class="below">
        <p>The elections and failures that running processes remember, and a few slots. Between them, more was chosen. What only a killed process knew is missing.</p>
        <${Legend} />
      </section>
    </main>
    <footer>
      <button class="small" id="back" disabled=${step === 0} onClick=${() => go(step - 1)}>← Back</button>
      <button class="big" id="next" disabled=${step === told.length} onClick=${() => go(step + 1)}>Next →</button>
      <${Track} told=${told} step=${step} ballots=${picture.ballots} go=${go} />
      <span class="where">moment ${step} of ${told.length}${now && html`, at ${seconds(at_ms[step - 1])}`}</span>
    </footer>`;
}
