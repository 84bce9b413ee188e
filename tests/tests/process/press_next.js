// Opens a lesson in the page, and presses Next until it is disabled. The driver follows `reader`.
// It runs in the page, because a round trip through the driver for each press would take minutes.
async function pressNext(lesson) {
  const reader = (window.reader = { presses: 0, parts: 0, ended: false, complaints: [] });
  const find = selector => document.querySelector(selector);
  const expect = (holds, what) => holds || reader.complaints.push(`${what} at ${location.hash}`);
  const isOnTop = element => {
    const { x, y, width, height } = element.getBoundingClientRect();
    return element.contains(document.elementFromPoint(x + width / 2, y + height / 2));
  };
  /** Waits for the page's next answer. It comes with a complete address, or with an error. */
  const answered = async before => {
    const isNew = () => location.hash !== before && location.hash.split("/").length >= 4;
    // A known answer is drawn within a few microtasks, and then the browser paints no frame for it.
    for (let turn = 0; !(isNew() && find(".lanes svg")) && !find(".trouble"); turn++)
      await (turn < 100 ? window.pending : new Promise(go => setTimeout(go, 10)));
  };
  // A question always gets the same answer, so further widths needn't wait for the server.
  window.answers ??= new Map();
  window.realFetch ??= fetch.bind(window);
  window.fetch = async (url, request) => {
    const ask = () => realFetch(url, request).then(async answer => [answer.ok, await answer.text()]);
    if (!answers.has(request.body)) answers.set(request.body, (window.pending = ask()));
    const [ok, text] = await answers.get(request.body);
    return { ok, text: async () => text, json: async () => JSON.parse(text) };
  };

  // On a quick machine the presses exceed the browser's limit on changes of the address.
  const previous = location.hash;
  (await import("/address.js")).visit(`#learn/${lesson}`);
  await answered(previous.startsWith(`#learn/${lesson}/`) ? undefined : previous);
  for (let part, yieldedAt = performance.now(); reader.complaints.length === 0; reader.presses++) {
    const before = location.hash, wasDone = Boolean(find(".task.won"));
    if (part !== before.split("/")[2]) {
      part = before.split("/")[2];
      const messages = [...document.querySelectorAll(".stage [data-move]")];
      // Some parts begin with no message in flight, but the first lesson has several.
      const isQuiet = messages.length === 0 && lesson !== "agreement";
      expect(isQuiet || messages.some(isOnTop), "no message is on the first screen");
      expect(!wasDone && find(".paper"), "a part begins done, or without its section");
      reader.parts++;
    }
    expect(!find(".task.wrong, .task.missed, .trouble"), "the page is red");
    expect(document.documentElement.scrollWidth <= innerWidth, "the page is too wide");
    expect(isOnTop(find("#next")), "Next is hidden");
    expect(reader.presses < 400, "Next leads nowhere");
    if (find("#next").disabled) {
      expect(wasDone, "the lesson ends unfinished");
      break;
    }
    find("#next").click();
    await answered(before);
    expect(wasDone || part === location.hash.split("/")[2], "a part ends unfinished");
    // Known answers never leave the microtask queue. On a slow machine the driver would time out.
    if (performance.now() - yieldedAt > 2000) {
      await new Promise(go => setTimeout(go));
      yieldedAt = performance.now();
    }
  }
  reader.ended = true;
}
