// The page: keeps a list of moments, and asks the server what comes of them. The address holds the
// same list, so Back, sharing and reloading need nothing else.
// @ts-check
import { html, render, useEffect, useRef, useState } from "./dom.js";
import { Board, Legend, rich, Track } from "./board.js";
import { Live, NoCluster } from "./live.js";
import { minute, Opener, Recorded } from "./recording.js";

/** The stage that Play begins with. */
const CAST = { clients: 2, proposers: 2, acceptors: 3, learners: 1 };

const LOGO = html`<svg width="20" height="20" viewBox="0 0 20 20"><g fill="none" stroke="currentColor" stroke-width="2"><circle cx="10" cy="4" r="2.6" /><circle cx="4" cy="15.4" r="2.6" /><circle cx="16" cy="15.4" r="2.6" /></g>
  <path d="M8.8 6.4 5.3 13M11.2 6.4 14.7 13M6.8 15.4h6.4" stroke="currentColor" stroke-width="1.6" /></svg>`;

/**
 * What an address asks for: `#learn/duel/0/14/p1-a1+p1-a2/a1-p1`. Without moments it is the
 * lesson's own story. A shared address ends with `~` and the release that made it.
 */
function parse(hash) {
  const [tab = "learn", name, part, step, ...moments] = hash.replace(/^#|~.*$/g, "").split("/").map(decodeURIComponent);
  const asked = { step: step ? +step : undefined, moments: moments.length ? moments.map(moment => moment.replaceAll("+", " ")) : undefined };
  if (tab === "live" || tab === "recording") return { tab };
  if (tab !== "play") return { tab: "learn", lesson: name || "agreement", part: +part || 0, ...asked };
  const [clients, proposers, acceptors, learners] = (name || "").split("-").map(Number);
  return { tab, cast: acceptors ? { clients, proposers, acceptors, learners } : CAST, part: 0, ...asked };
}

function address({ tab, lesson, cast, part }, answer) {
  const name = tab === "learn" ? lesson : Object.values(cast).slice(0, 4).join("-");
  const moments = answer.isStory ? [] : answer.moments.map(moment => moment.replaceAll(" ", "+"));
  return "#" + [tab, name, part, answer.step, ...moments].join("/");
}

async function ask(question) {
  const response = await fetch("play", { method: "POST", body: JSON.stringify(question) });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** What is odd about a shared address. */
const doubt = (hash, version) => {
  const made = hash.split("~")[1];
  return made && made !== version ? `This address was made with Synod ${made}, and this is ${version}: something else may happen now.` : "";
};

function App({ contents: { lessons, live, version } }) {
  const [scene, setScene] = useState(() => parse(location.hash));
  const [recorded, setRecorded] = useState({});
  const [answer, setAnswer] = useState(null), [trouble, setTrouble] = useState(""), [height, setHeight] = useState(innerHeight);
  // What was asked for last: keys may come faster than answers.
  const latest = useRef({ number: 0, moments: undefined, step: 0 });

  /** Shows the scenario after `step` of `moments`; without them, the lesson's own story. */
  async function show(next, moments, step) {
    const number = latest.current.number + 1, { lesson, part, cast } = next;
    latest.current = { number, moments, step };
    try {
      const got = await ask(next.tab === "learn" ? { lesson, part, moments, step } : { cast, moments: moments ?? [], step });
      if (number !== latest.current.number) return;
      Object.assign(got, { isStory: !moments, number });
      latest.current.step = got.step;
      setScene(next);
      setAnswer(got);
      setTrouble("");
      history.replaceState(null, "", address(next, got));
    } catch (error) {
      if (number !== latest.current.number) return;
      latest.current = { number, moments: answer?.isStory ? undefined : answer?.moments, step: answer?.step ?? 0 };
      setTrouble(String(error.message ?? error));
    }
  }
  /** Steps through the last minute of the live cluster, or through the one in a file. */
  const record = async file => {
    const found = await minute(file);
    setRecorded(({ number = 0 }) => ({ ...found, number: number + 1 }));
    location.hash = "recording";
  };
  const open = async hash => {
    const next = parse(hash);
    if (next.tab === "live" || next.tab === "recording") return setScene(next);
    await show(next, next.moments, next.step);
    setTrouble(trouble => trouble || doubt(hash, version));
  };
  useEffect(() => {
    open(location.hash);
    const follow = () => open(location.hash);
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);

  const moments = answer?.moments ?? [], step = answer?.step ?? 0;
  const asked = () => latest.current.moments ?? moments;
  const go = to => to >= 0 && to <= asked().length && show(scene, latest.current.moments, to);
  const act = move => show(scene, [...asked().slice(0, latest.current.step), move], latest.current.step + 1);
  const next = () => (latest.current.step < asked().length ? go(latest.current.step + 1) : answer?.number === latest.current.number && answer.picture.next && act(answer.picture.next));
  const back = () => go(latest.current.step - 1);
  const keys = useRef(null);
  keys.current = scene.tab === "live" || scene.tab === "recording" ? {} : { ArrowRight: next, ArrowLeft: back };
  useEffect(() => {
    const press = event => {
      const does = keys.current[event.key];
      if (does && !event.altKey && !event.ctrlKey && !event.metaKey && event.target.tagName !== "SELECT") does();
    };
    const resize = () => setHeight(innerHeight), hold = event => event.preventDefault();
    const drop = async event => {
      event.preventDefault();
      const file = event.dataTransfer.files[0];
      if (file) record(await file.text());
    };
    addEventListener("dragover", hold);
    addEventListener("drop", drop);
    addEventListener("keydown", press);
    addEventListener("resize", resize);
    return () => (removeEventListener("keydown", press), removeEventListener("resize", resize), removeEventListener("dragover", hold), removeEventListener("drop", drop));
  }, []);

  if (scene.tab === "recording") return html`<${Top} tab="recording" />${recorded.recording
    ? html`<${Recorded} key=${recorded.number} recording=${recorded.recording} height=${height} />`
    : html`<main class="words"><h1>A recorded minute</h1>${recorded.trouble && html`<p class="trouble">${recorded.trouble}</p>`}
      <p>Live cluster has a button to step through its last minute, and to save it.</p><${Opener} record=${record} /></main>`}`;
  if (scene.tab === "live") return html`<${Top} tab="live" />${live ? html`<${Live} height=${height} record=${record} />` : html`<${NoCluster} />`}`;
  if (!answer) return html`<${Top} tab=${scene.tab} version=${version} /><main><p class="trouble">${trouble}</p></main>`;
  const now = answer.told[step - 1];
  const { picture } = answer;
  return html`<${Top} tab=${scene.tab} version=${version} />
    <main>
      ${scene.tab === "learn" ? html`<${Lesson} lessons=${lessons} scene=${scene} solved=${answer.solved} />` : html`<${Free} cast=${scene.cast} record=${record} />`}
      <${Board} picture=${picture} hot=${now?.who} pulses=${scene.lesson === "agreement" && answer.isStory && picture.next} act=${act} height=${height - 322} />
      <section class="below">
        <div class="now" aria-live="polite">
          ${trouble && html`<p class="trouble">${trouble}</p>`}
          <h3>${now ? now.what : "Nothing has happened yet."}</h3>
          <p>${now ? html`<b>Why?</b> ${now.why}` : "Press Next, or the right arrow key."}</p>
        </div>
        <${Legend} />
        <ol class="list">${answer.told.slice(0, step).map(moment => html`<li>${moment.what}</li>`)}</ol>
      </section>
    </main>
    <footer>
      <button class="small" id="back" disabled=${step === 0} onClick=${back}>← Back</button>
      <button class="big" id="next" disabled=${step === moments.length && !picture.next} onClick=${next}>Next →</button>
      <${Track} told=${answer.told} step=${step} ballots=${picture.ballots} go=${go} />
      <span class="where">moment ${step} of ${moments.length}</span>
      <button class="small" id="again" disabled=${answer.isStory && scene.tab === "learn"} onClick=${() => show(scene, undefined, undefined)}>Start over</button>
    </footer>`;
}

function Top({ tab, version }) {
  const [shared, setShared] = useState(false);
  const theme = () => {
    const root = document.documentElement;
    localStorage.theme = root.dataset.theme = root.dataset.theme === "dark" ? "light" : "dark";
  };
  const share = async () => {
    await navigator.clipboard.writeText(`${location.href}~${version}`);
    setShared(true);
    setTimeout(() => setShared(false), 2000);
  };
  const item = (name, text) => html`<a href=${`#${name}`} aria-current=${tab === name ? "page" : undefined}>${text}</a>`;
  return html`<header>
    <div class="logo">${LOGO}Synod</div>
    <nav>${item("learn", "Learn")}${item("play", "Play")}${item("live", "Live cluster")}</nav>
    <div class="right">${tab !== "live" && tab !== "recording" && html`<span>the code that ships, in slow motion</span>
      <button class="small" onClick=${share}>${shared ? "Address copied" : "Share this moment"}</button>`}
      <button class="small" id="theme" aria-label="Dark or light" onClick=${theme}>◐</button></div>
  </header>`;
}

function Lesson({ lessons, scene, solved }) {
  const at = lessons.findIndex(lesson => lesson.name === scene.lesson), lesson = lessons[at], part = lesson.parts[scene.part];
  const more = scene.part + 1 < lesson.parts.length, next = lessons[at + 1];
  const on = more ? `#learn/${lesson.name}/${scene.part + 1}` : next && `#learn/${next.name}`;
  return html`<section class="lesson">
    <div><h1>
      <select aria-label="Lesson" onChange=${event => (location.hash = `learn/${event.target.value}`)}>
        ${lessons.map((each, i) => html`<option value=${each.name} selected=${i === at}>${i + 1} of ${lessons.length}: ${each.title}</option>`)}
      </select>
      ${lesson.title}${lesson.parts.length > 1 && html` <small>part ${scene.part + 1}</small>`}</h1>
      <p>${rich(part.story)}</p></div>
    <div class=${solved ? "task won" : "task"} aria-live="polite"><small>${solved ? "Done" : "Your turn"}</small>
      <span>${rich(solved ? part.done : part.task)}${solved && on && html` <a href=${on}>${more ? "Go on" : `Next: ${next.title}`} →</a>`}</span></div>
  </section>`;
}

function Free({ cast, record }) {
  const sizes = [1, 3, 5, 7], change = event => (location.hash = `play/2-2-${event.target.value}-${cast.learners}`);
  return html`<section class="lesson">
    <div><h1>Play <${Opener} record=${record} /></h1><p>Do whatever you like to this cluster: lose messages, kill processes, let two of them lead. Can you get two drinks into one slot?</p></div>
    <div class="task"><small>Acceptors</small>
      <select aria-label="Acceptors" onChange=${change}>${sizes.map(size => html`<option value=${size} selected=${size === cast.acceptors}>${size}</option>`)}</select>
      <span> ${Math.floor((cast.acceptors - 1) / 2)} of them may fail.</span></div>
  </section>`;
}

document.documentElement.dataset.theme = localStorage.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
render(html`<${App} contents=${await (await fetch("contents")).json()} />`, document.body);
