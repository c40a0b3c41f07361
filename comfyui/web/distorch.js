// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

// Nodes that have something to say show it as text below their inputs.
const TEXTS = ["DistorchClusterStatus", "DistorchPlan"];
const SHOWN = "text";

// Of a character and a line of the page's text boxes, in pixels, and what a box has around
// them: of classic nodes (monospaced, small) and of modern ones.
const LETTER = 6.2;
const LINE = () => (window.LiteGraph?.vueNodesMode ? 18 : 12);
const FRAME = { width: 60, height: 60 };
const LARGEST = { width: 900, height: 1000 };
const GAP = 20;
const TITLE = 30;

// The text's box: the page's own, which its classic and its modern nodes both draw.
function box(node) {
	const made = window.comfyAPI?.widgets?.ComfyWidgets?.STRING(node, SHOWN, ["STRING", { multiline: true }], app).widget;
	if (!made) {
		return;
	}
	made.serialize = false; // in workflows
	made.options.serialize = false; // in prompts
	made.options.read_only = true;
	const area = made.element ?? made.inputEl;
	if (area) {
		area.readOnly = true;
	}
}

// How far a node may grow before it covers another: to the right and downwards.
function free(node) {
	const [x, y] = node.pos;
	const [width, height] = node.size;
	const others = (node.graph?._nodes ?? []).filter((o) => o !== node);
	const beside = others.filter((o) => o.pos[0] >= x + width && o.pos[1] < y + height && o.pos[1] + o.size[1] > y);
	const below = others.filter((o) => o.pos[1] >= y + height && o.pos[0] < x + width && o.pos[0] + o.size[0] > x);
	return [
		Math.min(...beside.map((o) => o.pos[0] - x - GAP), LARGEST.width),
		Math.min(...below.map((o) => o.pos[1] - TITLE - y - GAP), LARGEST.height),
	];
}

// Shows a text and lets the node grow to it, as far as there is room; the box scrolls beyond.
function show(node, text) {
	const shown = node.widgets?.find((w) => w.name === SHOWN);
	if (!shown) {
		return;
	}
	shown.value = text;
	const lines = text.split("\n");
	const [widest, tallest] = free(node);
	const longest = Math.max(...lines.map((l) => l.length)) * LETTER + FRAME.width;
	const width = Math.max(node.size[0], Math.min(longest, widest));
	const rows = lines.reduce((n, l) => n + Math.max(1, Math.ceil((l.length * LETTER) / (width - FRAME.width))), 0);
	const above = shown.last_y ?? shown.y ?? node.computeSize()[1] - FRAME.height;
	const height = Math.max(node.size[1], Math.min(above + rows * LINE() + FRAME.height, tallest));
	node.setSize([width, height]);
	node.setDirtyCanvas?.(true, true);
}

// Inputs whose default changes the image, by node class. Workflows that were saved without such an
// input get its value `before`, so that their images stay the same.
const PRECISION = { name: "precision", values: ["comfyui", "exact", "fastest"], before: "exact" };
const RECORD_APART = { name: "record_apart", values: [true, false], before: false };
const LATER_INPUTS = {
	DistorchLoadDiffusionModel: [PRECISION, RECORD_APART],
	DistorchLoadCheckpoint: [RECORD_APART],
	DistorchLoadImageOnlyCheckpoint: [RECORD_APART],
	DistorchLoadUnCLIPCheckpoint: [RECORD_APART],
	DistorchPlan: [PRECISION],
};

// Sets the inputs that a node was saved without. Saved values are positional, and an older Plan
// node may have its text where the precision is now.
function keepSavedBehaviour(node, inputs, saved) {
	for (const { name, values, before } of inputs) {
		const at = node.widgets?.findIndex((w) => w.name === name) ?? -1;
		if (at >= 0 && !values.includes(saved?.widgets_values?.[at] ?? saved?.widgets_values?.[name])) {
			node.widgets[at].value = before;
		}
	}
}

// Does the same for workflows in the API format. The page builds those from new nodes, and has no hook for it.
function keepBehaviourOfPrompts() {
	const load = app.loadApiJson;
	if (!load) {
		return;
	}
	const complete = (node) => {
		const inputs = LATER_INPUTS[node?.class_type];
		return inputs ? { ...node, inputs: { ...Object.fromEntries(inputs.map(({ name, before }) => [name, before])), ...node.inputs } } : node;
	};
	app.loadApiJson = function (prompt, ...rest) {
		return load.call(this, Object.fromEntries(Object.entries(prompt).map(([id, node]) => [id, complete(node)])), ...rest);
	};
}

const DECLINED = "distorch.declined"; // clusters that this browser is not asked about again

function say(severity, detail) {
	app.extensionManager?.toast?.add({ severity, summary: "distorch", detail, life: severity === "error" ? 20000 : 8000 });
}

// Offers a cluster that the local network announced, and asks for its connection line until
// one works or the person has had enough.
async function offer({ cluster, machine, address }) {
	const said = JSON.parse(localStorage.getItem(DECLINED) ?? "[]");
	if (said.includes(cluster)) {
		return false;
	}
	// A client's name takes one token, and another ComfyUI may have asked before.
	const client = `comfyui-${Math.random().toString(36).slice(2, 6)}`;
	for (;;) {
		const line = await app.extensionManager.dialog.prompt({
			title: `distorch runs on ${machine} (${address})`,
			message: `Paste the connection line that "distorch token create --client" printed. If you have none, run this on ${machine}: distorch token create --client ${client}`,
		});
		if (line == null) {
			localStorage.setItem(DECLINED, JSON.stringify([...said, cluster]));
			say("info", "Not connected. To connect later, paste the line into ComfyUI's settings, under distorch.");
			return false;
		}
		const answer = await api.fetchApi("/distorch/connection", { method: "POST", body: line });
		if (answer.ok) {
			say("success", `Connected to the cluster at ${(await answer.json()).address}.`);
			await app.refreshComboInNodes?.();
			return true;
		}
		say("error", await answer.text());
	}
}

// Asks for a connection to what the network offers, where there is none.
async function offers() {
	const answer = await api.fetchApi("/distorch/clusters");
	if (!answer.ok) {
		return; // a coordinator's page: its cluster is known
	}
	for (const found of (await answer.json()).clusters) {
		if (await offer(found)) {
			return;
		}
	}
}

app.registerExtension({
	name: "distorch",
	init: keepBehaviourOfPrompts,
	setup() {
		offers().catch((e) => console.warn("distorch:", e)); // not awaited: the page goes on while a question stands
	},
	settings: [
		{
			id: "distorch.connection",
			category: ["distorch", "Cluster", "Connection"],
			name: "Connection",
			type: "text",
			defaultValue: "",
			attrs: { type: "password", autocomplete: "off" },
			tooltip: "Leave this empty if you add PCs in the distorch tab. For a cluster that was set up with commands: its connection line, or the path of a file with it. If empty, distorch.txt in ComfyUI's user directory is used. On a paired ComfyUI, a new line counts only after you confirm it in the distorch tab.",
			// A coordinator's page refuses it and says where it counts; ComfyUI's own page shows no refusal.
			onChange: async (value) => {
				if (!value) {
					return;
				}
				const answer = await api.fetchApi("/settings/distorch.connection", { method: "POST", body: JSON.stringify(value) });
				if (!answer.ok) {
					say("error", await answer.text());
				}
			},
		},
		{
			id: "distorch.waitMinutes",
			category: ["distorch", "Cluster", "Wait"],
			name: "Minutes to wait",
			type: "number",
			defaultValue: 30,
			attrs: { min: 0 },
			tooltip: "How long a prompt with a distorch loader waits for a cluster that is unreachable or paused. The prompts behind it stay queued. With 0, it fails instead.",
		},
		{
			id: "distorch.sampleAhead",
			category: ["distorch", "Queue", "Sample ahead"],
			name: "Start queued prompts early",
			type: "boolean",
			defaultValue: true,
			tooltip: "Leave this on: without it, a queue does not get faster. While one prompt runs, your other GPUs compute the next ones. Order, history and saved files stay the same.",
		},
	],
	beforeRegisterNodeDef(nodeType, nodeData) {
		if (nodeData.name in LATER_INPUTS) {
			const configured = nodeType.prototype.onConfigure;
			nodeType.prototype.onConfigure = function (saved) {
				configured?.apply(this, arguments);
				keepSavedBehaviour(this, LATER_INPUTS[nodeData.name], saved);
			};
		}
		if (!TEXTS.includes(nodeData.name)) {
			return;
		}
		const created = nodeType.prototype.onNodeCreated;
		nodeType.prototype.onNodeCreated = function () {
			created?.apply(this, arguments);
			box(this);
		};
		const executed = nodeType.prototype.onExecuted;
		nodeType.prototype.onExecuted = function (message) {
			executed?.apply(this, arguments);
			if (message?.text) {
				show(this, [message.text].flat().join("\n"));
			}
		};
	},
});
