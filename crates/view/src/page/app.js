// The page: keeps a list of moments, and asks the engine what comes of them. The address holds the
// same list, so Back, sharing and reloading need nothing else.
// @ts-check
import { html, render, useEffect, useRef, useState } from "./dom.js";
import { here, rewrite, visit } from "./address.js";
import { Board, Legend, Track, Trouble } from "./board.js";
import { ask, contents, pack, unpack } from "./engine.js";
import { Lesson, More, Now, Sheets, STATES, Twins, word } from "./lesson.js";
import { Live, NoCluster } from "./live.js";
import { minute, Opener, Recorded } from "./recording.js";

const { lessons, live, alone, version } = contents, root = document.documentElement;

/** The stage that Play begins with. */
const CAST = { clients: 2, proposers: 2, acceptors: 3, learners: 1 };

const LOGO = html`<svg width="20" height="20" viewBox="0 0 20 20"><g fill="none" stroke="currentColor" stroke-width="2"><circle cx="10" cy="4" r="2.6" /><circle cx="4" cy="15.4" r="2.6" /><circle cx="16" cy="15.4" r="2.6" /></g>
  <path d="M8.8 6.4 5.3 13M11.2 6.4 14.7 13M6.8 15.4h6.4" stroke="currentColor" stroke-width="1.6" /></svg>`;

const mistyped = part => { throw new Error(`“${part.slice(0, 40)}” is mistyped or incomplete. Check that you copied all of the address.`); };
const number = part => (/^\d{1,4}$/.test(part) ? +part : mistyped(part));
const decode = part => { try { return decodeURIComponent(part); } catch { return mistyped(part); } };

/**
 * What an address asks for: `#learn/duel/0/14/p1-a1+p1-a2/a1-p1`. Without moments it is the
 * lesson's own story. A name with `@` holds a whole lesson, or a run of the judge.
 * A shared address ends with `~` and the release that made it.
 */
async function parse(hash) {
  let [tab, name, part, step, ...moments] = hash.replace(/^#|~.*$/g, "").split("/").map(decode);
  const asked = { part: number(part || "0"), step: step ? number(step) : undefined, moments: moments[0] ? moments.filter(Boolean).map(moment => moment.replaceAll("+", " ")) : undefined };
  if (tab === "live" || tab === "recording") return { tab };
  if (tab === "run") {
    name ||= contents.run && (await pack(JSON.stringify(contents.run)));
    return { tab, name, about: { run: await unpack(name) }, ...asked };
  }
  if (tab === "play") {
    const [clients, proposers, acceptors, learners] = (name ? name.match(/^\d\d?(-\d\d?){3}$/)?.[0].split("-") ?? mistyped(name) : Object.values(CAST)).map(Number);
    const cast = { clients, proposers, acceptors, learners };
    return { tab, name: Object.values(cast).join("-"), about: { cast: { ...cast, first_slot: 1 } }, ...asked };
  }
  const find = () => lessons.find(lesson => !name || lesson.name === name), about = ({ name, source }) => ({ lesson: name, source });
  if (!find() && name[0] === "@") lessons.push((await ask({ lesson: name, source: await unpack(name), load: true })).lesson);
  const lesson = find();
  if (!lesson) throw new Error(`There is no lesson “${name}” here.`);
  if (tab !== "print") return { tab: "learn", name: lesson.name, lesson, about: about(lesson), ...asked };
  const sheet = lesson => async (part, i) => {
    const question = { ...about(lesson), part: i }, answer = await ask(question);
    // Paper has no Next: two runs are shown at their end.
    return { title: lesson.title + (lesson.parts[1] ? `, part ${i + 1}` : ""), part, answer: answer.twin ? await ask({ ...question, step: answer.moments.length }) : answer };
  };
  return { tab, sheets: await Promise.all((name ? [lesson] : lessons).flatMap(lesson => lesson.parts.map(sheet(lesson)))) };
}

function address({ tab, name, part }, answer) {
  // Mail and chat programs take a `*` for markup.
  const moments = answer.isStory ? [] : answer.moments.map(moment => moment.replaceAll(" ", "+").replaceAll("*", "%2A"));
  return "#" + [tab, word(name), part, answer.step, ...moments].join("/");
}

/** What is odd about a shared address. */
const doubt = hash => {
  const made = hash.split("~")[1];
  return made && made !== version ? `This address was made with Synod ${made}, and this is ${version}: the scenario may play differently.` : "";
};

/** What Next does when no moment is left to replay: it plays a move, goes back to show a solution, or opens the next part. */
function afterLastMoment({ lesson, name, part }, { picture, twin, rewind, solved }) {
  if (picture.next && !twin) return { move: picture.next };
  if (rewind !== null) return { kept: rewind, note: `Next goes back to moment ${rewind}, and shows a solution.` };
  if (solved && lesson.parts[part + 1]) return { hash: `#learn/${word(name)}/${part + 1}`, note: `Next opens part ${part + 2}.` };
}

/**
 * The move that a click on the picture `seen` means in the picture `now`, unless it is no longer offered.
 * A message keeps its place in the list, but its move changes when an older message arrives.
 */
function translate(move, seen, now) {
  const [, name, fate] = move.match(/^(.*?)([x*]?)$/), letter = now.letters[seen.letters.findIndex(letter => letter.move === name)];
  return letter ? letter.move && letter.move + fate : now.lanes.some(lane => lane.can.some(action => action.move === move)) && move;
}

function App() {
  const [scene, setScene] = useState({});
  const [recorded, setRecorded] = useState({});
  const [answer, setAnswer] = useState(null), [trouble, setTrouble] = useState(""), [height, setHeight] = useState(innerHeight);
  // The scene that was opened last, its latest answer, and the reader's actions that wait for their turn.
  const latest = useRef({ scene: null, answer: null, actions: [] });
  // What the author of a dropped lesson should know. Readers of its address needn't.
  const warnings = useRef("");

  /** Shows the scenario after `step` of `moments`; without them, the lesson's own story. */
  async function show(next, moments, step) {
    const got = await ask({ ...next.about, part: next.part, moments, step });
    if (next !== latest.current.scene) return;
    latest.current.answer = Object.assign(got, { isStory: !moments });
    setScene(next);
    setAnswer(got);
    setTrouble("");
    rewrite(address(next, got));
  }
  /** Clicks may come faster than answers. So each action waits for the answer to the one before, and gets that answer. */
  async function inTurn(action) {
    const { actions } = latest.current;
    if (scene !== latest.current.scene || actions.push(action) > 1) return;
    for (; actions.length > 0 && scene === latest.current.scene; actions.shift()) {
      try { await actions[0](latest.current.answer); } catch (error) { setTrouble(error.message); }
    }
  }
  /** Steps through the last minute of the live cluster, or through the one in a file. */
  const record = async file => {
    const found = await minute(file);
    setRecorded(({ number = 0 }) => ({ ...found, number: number + 1 }));
    visit("#recording");
  };
  /** Opens a file: a saved minute, or a lesson. */
  const take = async file => {
    try {
      if (file.size > 2 << 20) throw new Error("it is too large for a lesson or a saved minute.");
      const source = await file.text();
      if (/\.json$/i.test(file.name) || source[0] === "{") return record(source);
      warnings.current = (await ask({ source, load: true })).lesson.warnings.map(warning => `${file.name}: ${warning}`).join("\n");
      visit(`#learn/${await pack(source)}`);
    } catch (error) {
      setTrouble(`${file.name}: ${error.message}`);
      setScene(scene => (scene.about ? scene : {}));
    }
  };
  const open = async hash => {
    const opening = (latest.current = { actions: [] });
    try {
      const next = (opening.scene = await parse(hash));
      if (opening !== latest.current || hash !== location.hash) return;
      scrollTo(0, 0);
      if (!next.about) return setTrouble(""), setScene(next);
      await show(next, next.moments, next.step);
      setTrouble(warnings.current || doubt(hash));
      warnings.current = "";
    } catch (error) {
      if (opening !== latest.current) return;
      setTrouble(`This address can’t be opened.\n${error.message}\n${doubt(hash)}`);
      setScene({});
    }
  };
  useEffect(() => {
    open(location.hash);
    const follow = () => open(location.hash);
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);

  const moments = answer?.moments ?? [], step = answer?.step ?? 0;
  const seek = (now, to) => to >= 0 && to <= now.moments.length && show(scene, now.isStory ? undefined : now.moments, to);
  const play = (now, move) => move && show(scene, [...now.moments.slice(0, now.step), move], now.step + 1);
  const go = to => inTurn(now => seek(now, to)), back = () => inTurn(now => seek(now, now.step - 1));
  const act = move => inTurn(now => play(now, translate(move, answer.picture, now.picture)));
  const onward = answer && scene.about && afterLastMoment(scene, answer);
  const next = () => inTurn(now => {
    if (now.step < now.moments.length) return seek(now, now.step + 1);
    const { move, hash, kept } = afterLastMoment(scene, now) ?? {};
    if (kept !== undefined) return show(scene, now.moments.slice(0, kept), kept);
    return hash ? visit(hash) : play(now, move);
  });
  const keys = useRef(null);
  keys.current = !scene.about ? {} : { ArrowRight: next, ArrowLeft: back };
  useEffect(() => {
    const press = event => {
      // A key that is held must not run ahead of the answers.
      const does = !(event.repeat && latest.current.actions.length > 0) && keys.current[event.key];
      if (does && !event.altKey && !event.ctrlKey && !event.metaKey && event.target.tagName !== "SELECT") does();
    };
    const resize = () => setHeight(innerHeight), hold = event => event.preventDefault();
    const drop = async event => {
      event.preventDefault();
      const file = event.dataTransfer.files[0];
      if (file) take(file);
    };
    addEventListener("dragover", hold);
    addEventListener("drop", drop);
    addEventListener("keydown", press);
    addEventListener("resize", resize);
    return () => (removeEventListener("keydown", press), removeEventListener("resize", resize), removeEventListener("dragover", hold), removeEventListener("drop", drop));
  }, []);

  if (scene.tab === "recording") return html`<${Top} tab="recording" />${recorded.recording
    ? html`<${Recorded} key=${recorded.number} recording=${recorded.recording} height=${height} />`
    : html`<main class="words"><h1>A recorded minute</h1><${Trouble} text=${recorded.trouble} />
      <p>Live cluster has a button to step through its last minute, and to save it.</p><${Opener} take=${take} /></main>`}`;
  if (scene.tab === "live") return html`<${Top} tab="live" />${live ? html`<${Live} height=${height} record=${record} />` : html`<${NoCluster} />`}`;
  if (scene.sheets) return html`<${Top} /><${Sheets} sheets=${scene.sheets} />`;
  if (!scene.about) return html`<${Top} /><main>${trouble ? html`<${Trouble} text=${trouble} /><a href="#learn">To the first lesson</a>` : "Loading …"}</main>`;
  const now = answer.told[step - 1], { picture, twin } = answer, isJudged = scene.tab === "run", state = answer.verdict?.state ?? "open";
  const embed = () => `<iframe src="${link("?embed")}" title="Paxos" width="100%" height="760" style="border:0"></iframe>`;
  return html`<${Top} tab=${scene.tab} shares=${true} />
    <main>
      <${Trouble} text=${trouble} />
      ${scene.lesson ? html`<${Lesson} lessons=${lessons} scene=${scene} verdict=${answer.verdict} hint=${answer.hint} />` : isJudged ? html`<${Judged} mistake=${answer.title} />` : html`<${Free} cast=${scene.about.cast} />`}
      ${twin ? html`<${Twins} answer=${answer} />` : html`<div class="stage">
        <${Now} moment=${now} lines=${isJudged} trouble=${!scene.lesson && answer.stuck} note=${step === moments.length && onward?.note} />
        <${Board} picture=${picture} hot=${now?.who} pulses=${scene.name === "agreement" && answer.isStory && picture.next} act=${!isJudged && act} height=${height - (isJudged ? 440 : 360)} />
        <${Legend} />
      </div>`}
      <${More} part=${scene.lesson?.parts[scene.part]} />
      <p class="extras"><${Opener} take=${take} />${scene.lesson && html`<a class="small" href=${`#print/${word(scene.name)}`}>Print</a>`}${alone && html`<${Copy} name="Copy HTML for your page" text=${embed} />`}</p>
    </main>
    <footer>
      <button class="small" id="back" disabled=${step === 0} onClick=${back}>← Back</button>
      <button class="big" id="next" disabled=${step === moments.length && !onward} onClick=${next}>Next →</button>
      <${Track} told=${(twin ?? answer).told} step=${step} ballots=${picture.ballots} go=${go} />
      <span class="where">${isJudged ? "step" : "moment"} ${step} of ${moments.length}</span>
      <button class="small" id="again" onClick=${() => inTurn(() => show(scene))}>Start over</button>
      ${state !== "open" && html`<button class=${`big news ${state}`} onClick=${() => document.querySelector(".task").scrollIntoView()}>${STATES[state]} ↑</button>`}
    </footer>`;
}

/** This moment's address, without the token of a live cluster. */
const link = (query = "") => `${location.origin}${location.pathname}${query}${here()}~${version}`;

function Copy({ name, text }) {
  const [copied, setCopied] = useState(false);
  const copy = async () => {
    await navigator.clipboard.writeText(text());
    setCopied(true);
    setTimeout(() => setCopied(false), 2000);
  };
  // Pages on plain http get no clipboard.
  return html`<button class="small" onClick=${() => copy().catch(() => prompt("Copy this:", text()))}>${copied ? "Copied" : name}</button>`;
}

/** What the browser keeps for this page. Inside another page it may refuse. */
function settings() {
  try { return localStorage; } catch { return {}; }
}

function Top({ tab, shares }) {
  const theme = () => (settings().theme = root.dataset.theme = root.dataset.theme === "dark" ? "light" : "dark");
  const item = (name, text) => html`<a href=${`#${name}`} aria-current=${tab === name ? "page" : undefined}>${text}</a>`;
  return html`<header>
    <div class="logo">${LOGO}<span>Synod</span></div>
    <nav>${item("learn", "Learn")}${item("play", "Play")}${!alone && item("live", "Live cluster")}</nav>
    <div class="right">${shares && html`<span>Synod's real code, in slow motion</span><${Copy} name="Share" text=${link} />`}
      <button class="small" id="theme" aria-label="Dark or light" onClick=${theme}>◐</button></div>
  </header>`;
}

const Judged = ({ mistake }) => html`<section class="lesson">
  <div><h1>Your program, judged</h1><p>Step through the run. The board shows what each process has said. Messages that never arrive at an acceptor are left out.</p></div>
  <div class="task missed"><small>A rule is broken</small>${mistake}</div>
</section>`;

function Free({ cast }) {
  const sizes = [1, 3, 5, 7], change = event => visit(`#play/2-2-${event.target.value}-${cast.learners}`);
  return html`<section class="lesson">
    <div><h1>Play</h1><p>Do whatever you like to this cluster: lose messages, kill processes, let two of them lead. Can you get two values chosen for one slot?</p></div>
    <div class="task"><small>Acceptors</small>
      <select aria-label="Acceptors" onChange=${change}>${sizes.map(size => html`<option value=${size} selected=${size === cast.acceptors}>${size}</option>`)}</select>
      <span> ${Math.floor((cast.acceptors - 1) / 2)} of them may fail.</span></div>
  </section>`;
}

root.classList.toggle("embedded", new URLSearchParams(location.search).has("embed"));
root.dataset.theme = settings().theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
render(html`<${App} />`, document.body);
