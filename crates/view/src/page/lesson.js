// The words of a lesson, two runs side by side, and lessons on paper.
// @ts-check
import { html, useEffect, useRef } from "./dom.js";
import { visit } from "./address.js";
import { Board, Legend, rich } from "./board.js";

/** A lesson's name as a part of an address. */
export const word = name => encodeURIComponent(name).replaceAll("~", "%7E").replace("%40", "@");

export const STATES = { met: "Done", open: "Your turn", wrong: "Not yet", missed: "A dead end: go back" };

export function Lesson({ lessons, scene, verdict: { state, reason }, hint }) {
  const at = lessons.findIndex(lesson => lesson.name === scene.name), lesson = lessons[at], part = lesson.parts[scene.part];
  const more = scene.part + 1 < lesson.parts.length, next = lessons[at + 1], solved = state === "met";
  const on = more ? `#learn/${word(lesson.name)}/${scene.part + 1}` : next && `#learn/${word(next.name)}`;
  return html`<section class="lesson">
    <div><h1>
      <select aria-label="Lesson" onChange=${event => visit(`#learn/${word(event.target.value)}`)}>
        ${lessons.map((each, i) => html`<option value=${each.name} selected=${i === at}>${i + 1} of ${lessons.length}: ${each.title}</option>`)}
      </select>
      ${lesson.title}${lesson.parts.length > 1 && html`<nav>${lesson.parts.map((_, i) => html`<a href=${`#learn/${word(lesson.name)}/${i}`} aria-current=${i === scene.part ? "page" : undefined}>part ${i + 1}</a>`)}</nav>`}</h1>
      <p>${rich(part.story)}</p><${Paper} part=${part} /></div>
    <div class=${`task ${solved ? "won" : state}`} aria-live="polite"><small>${STATES[state]}</small>
      <span>${rich(solved ? part.done : part.task)}${solved && on && html` <a href=${on}>${more ? "Go on" : `Next: ${next.title}`} →</a>`}</span>
      ${state !== "open" && reason && html`<p class="reason">${reason}</p>`}
      ${hint && html`<p class="reason hint">${rich(hint)}</p>`}</div>
  </section>`;
}

const Paper = ({ part }) => part.paper && html`<p class="paper">Read: ${rich(part.paper)}.</p>`;

export const More = ({ part }) => part?.more && html`<p class="more">${rich(part.more)}</p>`;

/** What happened at a moment, and why. */
export const Now = ({ moment, lines, trouble, note }) => html`<div class=${`now ${moment?.mark === "broken" ? "broken" : ""}`} aria-live="polite">
  ${trouble && html`<p class="trouble">${trouble}</p>`}
  <h3>${moment ? moment.what : "Nothing has happened yet."}</h3>
  ${lines ? html`<pre>${moment?.why}</pre>` : html`<p>${moment ? html`<b>Why?</b> ${moment.why}` : "Press Next, or the right arrow key."}</p>`}
  ${note && html`<p><b>${note}</b></p>`}
</div>`;

/** The same moments without a mistake, and with it. Only proposers and acceptors matter here. */
export const Twins = ({ answer }) => html`<div class="twins">${[answer, answer.twin].map(({ title, told, picture }, i) => {
  const matters = id => "pa".includes(id[0]), moment = told[answer.step - 1];
  const shown = { ...picture, lanes: picture.lanes.filter(lane => matters(lane.id)), letters: picture.letters.filter(({ from, to }) => matters(from) && matters(to)) };
  return html`<div><h2>${i ? "With a mistake" : "Paxos"}: ${title}</h2><${Now} moment=${moment} /><${Board} picture=${shown} hot=${moment?.who} height=${270} /></div>`;
})}</div>`;

/** The pixels that a sheet may be high. They fit on A4 and on US Letter. */
const SHEET = 950;

/** One printed page. If it has too much on it, it is scaled down. */
function Sheet({ title, children }) {
  const box = useRef(null);
  useEffect(() => void (box.current.style.zoom = 1), [title]);
  // A new scale redraws the board, which changes the height again. So the scale only falls.
  useEffect(() => {
    const { style } = box.current, { height } = box.current.getBoundingClientRect();
    if (height > SHEET + 1) style.zoom *= SHEET / height;
  }, [children]);
  return html`<article ref=${box}><h1>${title}</h1>${children}</article>`;
}

/** Lessons as sheets: a page for each part, and the answers on the last. */
export const Sheets = ({ sheets }) => html`<main class="sheets">
  <p class="extras"><button class="big" onClick=${() => print()}>Print</button><a href="#print">All lessons</a></p>
  ${sheets.map(({ title, part, answer }) => html`<${Sheet} title=${title} children=${html`<p>${rich(part.story)}</p><${Paper} part=${part} />
    ${answer.twin ? html`<${Twins} answer=${answer} />` : html`<${Board} picture=${answer.picture} height=${0} /><${Legend} />
      <ol>${answer.told.slice(0, answer.step).map(moment => html`<li>${moment.what}</li>`)}</ol>`}
    <div class="task"><small>Your turn</small>${rich(part.worksheet ?? part.task)}</div><${More} part=${part} />`} />`)}
  <${Sheet} title="What to take from it" children=${html`${sheets.map(({ title, part }) => html`<p><b>${title}.</b> ${rich(part.done)}</p>`)}`} />
</main>`;
