// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Renders the setup manager's screens, and posts their actions. Every string is inserted as text.

/**
 * @typedef {{severity: string, what: string, fix: string}} Problem
 * @typedef {{done: number, total: number, text: string}} Progress
 * @typedef {{id: string, label: string, style?: string, group?: string, checked?: boolean,
 *   field?: {label: string, value?: string}}} Action
 * @typedef {{name: string, activity: string, busy?: boolean}} Device
 * @typedef {{title: string, lines: string[], folded?: boolean}} Copies
 * @typedef {{state: string, title: string, text: string, digits?: string, progress?: Progress, items?: string[],
 *   problems?: Problem[], devices?: Device[], copies?: Copies, actions: Action[]}} SetupScreen
 */

const pollMilliseconds = 500;

/** @param {string} id */
function find(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
function create(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/**
 * Gives parent one child per item. An unchanged item keeps its element, with its focus and typed text.
 * @template Item
 * @param {HTMLElement} parent
 * @param {Item[]} items
 * @param {(item: Item) => HTMLElement} createChild
 */
function updateChildren(parent, items, createChild) {
  const keys = items.map((item) => JSON.stringify(item));
  for (const child of [...parent.children]) {
    if (!keys.includes(child.getAttribute("data-key") ?? "")) child.remove();
  }
  items.forEach((item, index) => {
    const current = parent.children[index] ?? null;
    if (current?.getAttribute("data-key") === keys[index]) return;
    parent.insertBefore(createChild(item), current).dataset.key = keys[index];
  });
  for (const child of [...parent.children].slice(items.length)) child.remove();
}

/** @param {Pick<SetupScreen, "title" | "text" | "digits" | "items">} screen */
function createSummary({ title, text, digits, items }) {
  const summary = create("div", "stack", create("h1", "", title));
  if (text) summary.append(create("p", "soft", text));
  if (digits) {
    const halves = [digits.slice(0, 3), digits.slice(-3)].map((half) => create("span", "", half));
    summary.appendChild(create("p", "", ...halves)).dataset.setupDigits = digits;
  }
  if (items?.length) summary.append(create("ul", "list", ...items.map((item) => create("li", "", item))));
  return summary;
}

/** @param {Problem} problem */
function createProblem({ severity, what, fix }) {
  const text = fix ? [create("b", "", what), create("span", "", fix)] : [what];
  return create("div", `alert alert-${severity}`, create("p", "", ...text));
}

/**
 * @param {Action} action
 * @param {(id: string, value?: string) => void} perform
 */
function createControl({ id, label, style, field, checked }, perform) {
  const input = create("input", "");
  if (checked !== undefined) {
    Object.assign(input, { type: "checkbox", id: `toggle-${id}`, onchange: () => perform(id) });
    return create("label", "setup-toggle", input, label);
  }
  const button = create("button", style ?? "", label);
  if (!field) {
    // The second click of a double-click would hit a button of the next screen, such as a confirmation.
    button.onclick = (event) => event.detail <= 1 && perform(id);
    return button;
  }
  Object.assign(input, { required: true, maxLength: 300, spellcheck: false, value: field.value ?? "" });
  const form = create("form", "", create("label", "field", field.label, input), button);
  form.onsubmit = (event) => {
    event.preventDefault();
    perform(id, input.value.trim());
  };
  return form;
}

/** @param {Device} device */
function createDevice({ name, activity, busy }) {
  return create("p", busy ? "setup-device busy" : "setup-device", create("b", "", name), create("span", "", activity));
}

/** @param {Progress | undefined} progress */
function renderProgress(progress) {
  find("progress").hidden = !progress;
  find("step").textContent = progress?.text ?? "";
  if (progress?.total) find("bar").setAttribute("value", String(progress.done / progress.total));
  else find("bar").removeAttribute("value");
}

/**
 * @param {string} path
 * @param {string | null} bearer
 * @param {object} body
 */
function post(path, bearer, body) {
  return fetch(path, { method: "POST", headers: { Authorization: `Bearer ${bearer}` }, body: JSON.stringify(body) });
}

/** Exchanges the link's code for a token. After a failure, the first poll shows the reason. */
async function signIn() {
  const code = location.hash.slice(1);
  if (!code) return;
  history.replaceState(null, "", location.pathname);
  const response = await post("session", code, {}).catch(() => undefined);
  if (response?.ok) sessionStorage.setItem("token", (await response.json()).token);
}

/**
 * Posts an action. A failed request becomes a screen without actions.
 * @param {string} id
 * @param {string} value
 * @returns {Promise<{screen: SetupScreen, error?: string}>}
 */
async function requestScreen(id, value) {
  const screen = { state: "disconnected", actions: [] };
  try {
    const response = await post("action", sessionStorage.getItem("token"), { id, value });
    if (response.ok) return await response.json();
    return { screen: { ...screen, title: "This link does not work", text: await response.text() } };
  } catch {
    const text = "Start it again, by a double-click or with “distorch setup”. It opens a new tab.";
    return { screen: { ...screen, title: "distorch is not running", text } };
  }
}

class SetupPage {
  state = "";
  /** The last action's error. It is shown until the next action or state. */
  actionError = "";
  /** Only a change opens or folds the section about copies, so that the user's own choice lasts. */
  hasOpenedCopies = false;
  /** Requests run in order, so that an old screen never replaces a newer one. */
  queue = signIn();

  /** Performs an action and renders the reply. An empty id only reads. */
  perform = (id = "", value = "") => {
    this.queue = this.queue.then(async () => {
      if (this.state === "removed") return; // the program may have exited
      const { screen, error = "" } = await requestScreen(id, value);
      if (id || screen.state !== this.state) this.actionError = id ? error : "";
      this.state = screen.state;
      this.render(screen, error || this.actionError);
    });
    return this.queue;
  };

  /**
   * @param {SetupScreen} screen
   * @param {string} error
   */
  render({ state, title, text, digits, items, progress, problems = [], devices = [], copies, actions }, error) {
    document.title = `${title} · distorch`;
    find("screen").dataset.setupState = state;
    updateChildren(find("summary"), [{ title, text, digits, items }], createSummary);
    updateChildren(find("devices"), devices, createDevice);
    renderProgress(progress);
    this.renderCopies(copies, actions);
    const failure = error ? [{ severity: "error", what: error, fix: "" }] : [];
    updateChildren(find("problems"), [...failure, ...problems], createProblem);

    // A checkbox's value is set afterwards, so that toggling it keeps its element.
    const toggles = actions.filter((action) => action.checked !== undefined);
    const buttons = actions.filter((action) => action.checked === undefined && !action.group);
    const controls = [...toggles.map((toggle) => ({ ...toggle, checked: false })), ...buttons];
    updateChildren(find("actions"), controls, (action) => createControl(action, this.perform));
    for (const { id, checked } of toggles) Object.assign(find(`toggle-${id}`), { checked });
  }

  /**
   * @param {Copies | undefined} copies
   * @param {Action[]} actions
   */
  renderCopies(copies, actions) {
    const shouldOpen = copies !== undefined && !copies.folded;
    if (shouldOpen !== this.hasOpenedCopies) find("copies").toggleAttribute("open", shouldOpen);
    this.hasOpenedCopies = shouldOpen;
    find("copies").hidden = !copies;
    find("copies-title").textContent = copies?.title ?? "";
    updateChildren(find("copies-lines"), copies?.lines ?? [], (line) => create("p", "soft", line));
    const buttons = actions.filter((action) => action.group);
    updateChildren(find("copies-actions"), buttons, (action) => createControl(action, this.perform));
  }

  async poll() {
    await this.perform();
    setTimeout(() => this.poll(), pollMilliseconds);
  }
}

addEventListener("hashchange", () => location.reload()); // a new link was pasted into this tab
new SetupPage().poll();
