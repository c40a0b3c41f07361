// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Commands that exchange the loaders of the open workflow. They edit the serialised workflow,
// in which nodes keep their ids, so links, positions, groups and subgraphs need no change.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";

const numbered = (count) => Array.from({ length: count }, (_, i) => [`clip_name${i + 1}`, `clip_name${i + 1}`]);
const single = (name) => [[name, name]];

// ComfyUI's class, the pack's class, and the pairs of their inputs that name files.
const PAIRS = [
	...["UNETLoader", "UnetLoaderGGUF", "UnetLoaderGGUFAdvanced"].map((local) => [local, "DistorchLoadDiffusionModel", [["unet_name", "model"]]]),
	...["", "GGUF"].flatMap((format) => [
		[`CLIPLoader${format}`, "DistorchLoadCLIP", [["clip_name", "clip_name1"]]],
		[`DualCLIPLoader${format}`, "DistorchLoadCLIP", numbered(2)],
		[`TripleCLIPLoader${format}`, "DistorchLoadCLIP", numbered(3)],
		[`QuadrupleCLIPLoader${format}`, "DistorchLoadCLIP", numbered(4)],
	]),
	["CheckpointLoaderSimple", "DistorchLoadCheckpoint", single("ckpt_name")],
	["VAELoader", "DistorchLoadVAE", single("vae_name")],
	["CLIPVisionLoader", "DistorchLoadCLIPVision", single("clip_name")],
	["ControlNetLoader", "DistorchLoadControlNet", single("control_net_name")],
	["ModelPatchLoader", "DistorchLoadModelPatch", single("name")],
	["UpscaleModelLoader", "DistorchLoadUpscaleModel", single("model_name")],
];
// The parts of a workflow that the pack's classes load, as the cluster's forecast names them.
const PARTS = {
	DistorchLoadDiffusionModel: ["diffusion"],
	DistorchLoadCheckpoint: ["diffusion", "text_encoder", "vae"],
	DistorchLoadCLIP: ["text_encoder"],
	DistorchLoadVAE: ["vae"],
};
const PART_NAMES = { diffusion: "diffusion model", text_encoder: "text encoder", vae: "VAE" };
const MAX_COMPARED_MODELS = 4;
const MOVE_ALL = "Move all loaders to the distorch cluster";
const MULTI_GPU = /(DisTorch2?)?MultiGPU$/;
const NO_FILE = "(none)";
const PICKLE = /\.(ckpt|pt2?|pth|bin|pkl)$/i;
const LOCAL_VAE = /^(pixel_space$|(light)?tae)/; // entries of ComfyUI's Load VAE that are no files of a vae folder
const KIND_FOLDER = /^(.*\/)?(diffusion_models|unet|checkpoints|text_encoders|clip|vae|clip_vision|controlnet|t2i_adapter|model_patches|upscale_models)\//;
const BEFORE = "distorch_moved_from"; // a node's property: its class and values before the last move
const SPLIT_FROM = "distorch_split_from"; // a property of the loader for a checkpoint's local parts: the moved node's id
const LOADER_GAP = 60; // pixels between these two nodes, with a title bar
const SUBGRAPH_INPUTS = -10; // the id of the node from which a subgraph's inputs come
const WIDGET_TYPES = ["COMBO", "STRING", "FLOAT", "INT", "BOOLEAN"];

// Returns the name, choices and default of each widget of a node class, in the page's order.
function widgetsOf(definition) {
	const inputs = Object.entries({ ...definition.input.required, ...definition.input.optional });
	return inputs
		.filter(([, [type]]) => Array.isArray(type) || WIDGET_TYPES.includes(type))
		.map(([name, [type, options]]) => {
			const choices = Array.isArray(type) ? type : options?.options;
			return { name, choices, initial: options?.default ?? choices?.[0] };
		});
}

const slashed = (path) => String(path).replaceAll("\\", "/");
const baseName = (path) => slashed(path).split("/").pop();
const findPath = (choices, path) => choices.find((c) => slashed(c) === slashed(path));

// Returns the entry of the pack's menu for a saved value. Earlier releases listed the shortest unique end of a file's path.
function currentName(menu, file) {
	const longer = menu.filter((c) => slashed(c).endsWith(`/${slashed(file)}`));
	return findPath(menu, file) ?? (longer.length === 1 ? longer[0] : findPath(menu, slashed(file).replace(KIND_FOLDER, ""))) ?? file;
}

// Returns the choice that names a file of the node's own menu. With byBaseName, the file may be in a subfolder
// on one side only, unless a menu has a second file of that name.
function findFile(choices, ownMenu, file, byBaseName) {
	const [alike, own] = [choices, ownMenu].map((menu) => menu.filter((c) => baseName(c) === baseName(file)));
	const isUnique = alike.length === 1 && own.length === 1 && findPath(own, file) && [alike[0], file].includes(baseName(file));
	return findPath(choices, file) ?? (byBaseName && isUnique ? alike[0] : undefined);
}

// Returns why a class of the pack does not list a file.
function explainMissing(file, type) {
	if (type === "DistorchLoadVAE" && LOCAL_VAE.test(file)) {
		return `${file} needs ComfyUI's own loader`;
	}
	if (!PICKLE.test(file)) {
		return `the cluster has no file ${file}`;
	}
	const fix = type in PARTS ? 'Add the node "Run on the cluster (distorch)" after this loader, or convert' : "Convert";
	return `${file} is a pickle file, which only ComfyUI reads. ${fix} it with "distorch models convert"`;
}

// Returns the classes that can replace a node, best first, each with the renaming of its file inputs.
function targetsOf(node, values, toCluster) {
	if (toCluster) {
		const base = node.type.replace(MULTI_GPU, "");
		return PAIRS.filter(([local]) => local === base).map(([, type, files]) => ({ type, files }));
	}
	const count = Math.max(1, numbered(4).filter(([name]) => (values[name] ?? NO_FILE) !== NO_FILE).length);
	const targets = PAIRS.filter(([, ours, files]) => ours === node.type && files.length === count).map(([type, , files]) => ({
		type,
		files: files.map(([local, ours]) => [ours, local]),
	}));
	const before = node.properties?.[BEFORE]?.type;
	const original = targets.find(({ type }) => type === before?.replace(MULTI_GPU, ""));
	return original ? [{ ...original, type: before }, ...targets] : targets;
}

// Returns the widget values of the new node and the new names of inputs, or why this class cannot take the node's place.
function planMove(node, values, connected, target, definitions, toCluster) {
	const widgets = widgetsOf(definitions[target.type]);
	const before = node.properties?.[BEFORE];
	const kept = before?.type === target.type ? before.values : {};
	const next = Object.fromEntries(widgets.map(({ name, initial }) => [name, (!/^clip_name\d/.test(name) ? kept[name] : undefined) ?? initial]));
	const choices = (name) => widgets.find((w) => w.name === name)?.choices ?? [];
	const names = Object.fromEntries(target.files);
	for (const [from, to] of target.files) {
		const ownMenu = widgetsOf(definitions[node.type]).find((w) => w.name === from)?.choices ?? [];
		const file = toCluster ? values[from] : currentName(ownMenu, values[from]);
		next[to] = findFile(choices(to), ownMenu, file, [from, to].includes("model"));
		if (next[to] === undefined) {
			return { why: toCluster ? explainMissing(file, target.type) : `ComfyUI's ${target.type} lists no file ${file}` };
		}
	}
	if ("type" in values && "type" in next) {
		if (!choices("type").includes(values.type)) {
			return { why: `${target.type} has no type ${values.type}` };
		}
		next.type = values.type;
		names.type = "type";
	}
	const lost = connected.find((name) => !(name in names));
	return lost ? { why: `its input ${lost} is connected, and ${target.type} has no such input` } : { next, names };
}

// Makes a serialised node one of another class. Inputs that the class lacks are unconnected, and are removed.
function applyMove(node, graph, promoted, values, type, { next, names }) {
	node.properties = { ...node.properties, "Node name for S&R": type, [BEFORE]: { type: node.type, values } };
	for (const key of ["cnr_id", "aux_id", "ver"]) {
		delete node.properties[key]; // they name the old class's node pack
	}
	node.type = type;
	node.widgets_values = Object.values(next);
	if (node.widgets_values_named) {
		node.widgets_values_named = next;
	}
	node.inputs = (node.inputs ?? []).filter((input) => input.link != null);
	node.inputs.forEach((input, slot) => {
		input.name = input.localized_name = names[input.name];
		input.widget &&= { name: input.name };
		const link = graph.links.find((l) => (l.id ?? l[0]) === input.link);
		link[Array.isArray(link) ? 4 : "target_slot"] = slot;
	});
	for (const entry of promoted) {
		entry[1] = names[entry[1]];
	}
}

// Returns the values that a subgraph's instances give a node's inputs, as [input's name, instance, widget's name].
function instanceValues(node, graph, instances) {
	return (node.inputs ?? []).flatMap((input) => {
		const link = graph.links.find((l) => l.id === input.link && l.origin_id === SUBGRAPH_INPUTS);
		const widget = link && graph.inputs?.[link.origin_slot]?.name;
		return instances.filter((n) => widget in (n.widgets_values_named ?? {})).map((n) => [input.name, n, widget]);
	});
}

// Moves one node, unless fasterHere has all parts that the workflow takes from it.
// Returns true, the part that is faster here, another reason why it stays, or undefined for a node that is not concerned.
function moveNode(node, graph, graphs, definitions, toCluster, fasterHere) {
	const definition = definitions[node.type];
	const values = Object.fromEntries((definition ? widgetsOf(definition) : []).map((w, i) => [w.name, node.widgets_values?.[i] ?? w.initial]));
	const instances = graphs.flatMap((g) => g.nodes).filter((n) => n.type === graph.id);
	const given = instanceValues(node, graph, instances);
	given.forEach(([name, instance, widget]) => (values[name] = instance.widgets_values_named[widget]));
	const targets = targetsOf(node, values, toCluster);
	if (targets.length === 0) {
		return toCluster && /Loader/.test(node.type) && !/lora/i.test(node.type) ? "distorch has no such loader" : undefined;
	}
	const parts = PARTS[targets[0].type] ?? [];
	const used = parts.filter((_, slot) => node.outputs?.[slot]?.links?.length);
	const part = used[0] ?? parts[0];
	if ([part, ...used].every((p) => fasterHere.includes(p))) {
		return { part };
	}
	if (!definition) {
		return "its node pack is not installed";
	}
	if (given.some(([name, instance, widget]) => instance.widgets_values_named[widget] !== values[name])) {
		return "the instances of its subgraph give it different values";
	}
	const promoted = instances.flatMap((n) => n.properties?.proxyWidgets ?? []).filter(([id]) => id === String(node.id));
	const connected = [...(node.inputs ?? []).filter((i) => i.link != null).map((i) => i.name), ...promoted.map(([, name]) => name)];
	let why;
	for (const target of targets.filter(({ type }) => definitions[type])) {
		const plan = planMove(node, values, connected, target, definitions, toCluster);
		if (!plan.why) {
			applyMove(node, graph, promoted, values, target.type, plan);
			for (const [name, instance, widget] of given) {
				instance.widgets_values_named[widget] = plan.next[plan.names[name]];
				instance.widgets_values[Object.keys(instance.widgets_values_named).indexOf(widget)] = plan.next[plan.names[name]];
			}
			return true;
		}
		why ??= plan.why;
	}
	return why ?? `this ComfyUI has no node ${targets[0].type}`;
}

// Returns a workflow and all its subgraphs.
function graphsOf(workflow) {
	return [workflow, ...(workflow.definitions?.subgraphs ?? []).flatMap(graphsOf)];
}

// Lets the links of an output start at the same output of another node.
function moveLinks(graph, from, to, slot) {
	const ids = from.outputs[slot].links ?? [];
	for (const link of graph.links.filter((l) => ids.includes(l.id ?? l[0]))) {
		link[Array.isArray(link) ? 1 : "origin_id"] = to.id;
	}
	to.outputs[slot].links = [...(to.outputs[slot].links ?? []), ...ids];
	from.outputs[slot].links = [];
}

// Returns an unused node id. A workflow and its subgraphs share one counter.
function takeNodeID(graphs) {
	const used = graphs.flatMap((g) => [g.last_node_id, g.state?.lastNodeId, ...g.nodes.map((n) => n.id)]);
	const id = 1 + Math.max(...used.map((n) => Number(n) || 0));
	graphs[0].last_node_id = id;
	graphs.filter((g) => g.state).forEach((g) => (g.state.lastNodeId = id));
	return id;
}

// Returns the parts that are faster here and that a node of the pack delivers to other nodes.
function partsInUse(node, fasterHere) {
	return (PARTS[node.type] ?? []).filter((part, slot) => fasterHere.includes(part) && node.outputs?.[slot]?.links?.length);
}

// Adds a moved checkpoint's original loader above it, for the parts that are faster here. Returns these parts.
// A loader whose file is chosen elsewhere is not split, because the second one would not follow that choice.
function splitCheckpoint(node, original, graph, graphs, fasterHere) {
	const parts = partsInUse(node, fasterHere);
	const isPromoted = graphs.some((g) => g.nodes.some((n) => n.properties?.proxyWidgets?.some(([id]) => id === String(node.id))));
	if (parts.length === 0 || node.inputs.length > 0 || isPromoted) {
		return [];
	}
	const local = {
		...original,
		id: takeNodeID(graphs),
		pos: [node.pos[0], node.pos[1] - (original.size?.[1] ?? 0) - LOADER_GAP],
		properties: { ...original.properties, [SPLIT_FROM]: node.id },
		outputs: original.outputs.map((output) => ({ ...output, links: [] })),
	};
	parts.forEach((part) => moveLinks(graph, node, local, PARTS[node.type].indexOf(part)));
	graph.nodes.push(local);
	return parts;
}

// Undoes splitCheckpoint wherever both loaders have the same class and file again.
function joinCheckpoints(graph) {
	const isEqual = (a, b) => a.type === b.type && a.mode === b.mode && String(a.widgets_values) === String(b.widgets_values);
	const hasInputs = (node) => node.inputs?.some((input) => input.link != null);
	for (const local of [...graph.nodes]) {
		const node = graph.nodes.find((n) => n !== local && n.id === local.properties?.[SPLIT_FROM]);
		if (node && isEqual(node, local) && !hasInputs(node) && !hasInputs(local)) {
			local.outputs.forEach((_, slot) => moveLinks(graph, local, node, slot));
			graph.nodes.splice(graph.nodes.indexOf(local), 1);
		}
	}
}

// Returns a copy of the open workflow with its loaders moved, and the name and result of each node that is concerned.
function movedWorkflow(definitions, toCluster, fasterHere) {
	const workflow = JSON.parse(JSON.stringify((app.rootGraph ?? app.graph).serialize()));
	const graphs = graphsOf(workflow);
	const results = graphs.flatMap((graph) =>
		[...graph.nodes].map((node) => {
			const name = `${node.title ?? definitions[node.type]?.display_name ?? node.type} (#${node.id})`;
			const original = structuredClone(node);
			const result = moveNode(node, graph, graphs, definitions, toCluster, fasterHere);
			return { node, name, result, kept: result === true ? splitCheckpoint(node, original, graph, graphs, fasterHere) : [] };
		}),
	);
	graphs.forEach(joinCheckpoints);
	return { workflow, results: results.filter(({ result }) => result) };
}

// Returns the parts that are forecast to be faster in ComfyUI with each of the workflow's diffusion models,
// and a sentence about each one-time copy that the forecasts need.
async function fetchForecast(definitions) {
	const { workflow } = movedWorkflow(definitions, true, []); // it has the cluster's names of the files
	const loaders = graphsOf(workflow)
		.flatMap((graph) => graph.nodes)
		.filter((node) => PARTS[node.type]?.includes("diffusion"));
	const models = [...new Set(loaders.map((node) => node.widgets_values?.[0]))].slice(0, MAX_COMPARED_MODELS);
	const ask = async (model) => {
		try {
			const answer = await api.fetchApi(`/distorch/comparison?model=${encodeURIComponent(model)}`);
			return answer.ok ? await answer.json() : {};
		} catch {
			return {}; // without a forecast, every loader moves
		}
	};
	const answers = await Promise.all(models.map(ask));
	return {
		fasterHere: (answers[0]?.keep_in_comfyui ?? []).filter((part) => answers.every((a) => a.keep_in_comfyui?.includes(part))),
		copies: answers.flatMap(({ file_copy }, i) => (file_copy ? [`${models[i]}: ${file_copy}.`] : [])),
	};
}

// Returns a sentence about a node that stays, or that takes a part to the cluster which is faster here.
function describeResult({ node, name, result, kept }, fasterHere) {
	if (result.part) {
		return `${name} stays: its ${PART_NAMES[result.part]} is forecast to be faster in ComfyUI.`;
	}
	if (result !== true) {
		return `${name} stays: ${result}.`;
	}
	const { unet_name, model = unet_name } = node.properties[BEFORE].values;
	if (model && slashed(model) !== slashed(node.widgets_values[0])) {
		return `${name} now loads ${node.widgets_values[0]} instead of ${model}.`;
	}
	if (kept.length > 0) {
		return `${name} moved. A second loader keeps its ${kept.map((part) => PART_NAMES[part]).join(" and ")} in ComfyUI, which is forecast to be faster.`;
	}
	const parts = partsInUse(node, fasterHere).map((part) => PART_NAMES[part]);
	return parts.length ? `${name} moved whole. A separate ComfyUI loader for its ${parts.join(" and ")} is forecast to be faster.` : "";
}

async function moveLoaders(toCluster, isForced = false) {
	const definitions = await api.getNodeDefs();
	const { fasterHere = [], copies = [] } = toCluster && !isForced ? await fetchForecast(definitions) : {};
	const { workflow, results } = movedWorkflow(definitions, toCluster, fasterHere);
	const moved = results.filter(({ result }) => result === true).length;
	if (moved > 0) {
		await app.refreshComboInNodes?.(); // the page's menus may be older than the definitions
		await app.loadGraphData(workflow, true, false, app.extensionManager.workflow?.activeWorkflow);
	}
	const lines = results.map((result) => describeResult(result, fasterHere)).filter(Boolean);
	if (results.some(({ result, kept }) => result.part || kept.length > 0)) {
		lines.push(`"${MOVE_ALL}" ignores the forecast.`);
	}
	lines.push(...copies);
	const hasProblem = results.some(({ result }) => typeof result === "string");
	const summary = `Moved ${moved} ${moved === 1 ? "loader" : "loaders"} ${toCluster ? "to the cluster" : "back to this ComfyUI"}`;
	app.extensionManager.toast.add({ severity: hasProblem ? "warn" : "success", summary, detail: lines.join("\n"), life: lines.length ? 30000 : 5000 });
}

const COMMANDS = [
	{ id: "distorch.moveLoadersToCluster", label: "Move loaders to the distorch cluster", function: () => moveLoaders(true) },
	{ id: "distorch.moveAllLoadersToCluster", label: MOVE_ALL, function: () => moveLoaders(true, true) },
	{ id: "distorch.moveLoadersBack", label: "Move loaders back from the distorch cluster", function: () => moveLoaders(false) },
];

app.registerExtension({
	name: "distorch.loaders",
	commands: COMMANDS,
	menuCommands: [{ path: ["distorch"], commands: COMMANDS.map(({ id }) => id) }],
	getCanvasMenuItems: () => COMMANDS.map((command) => ({ content: command.label, callback: command.function })),
});
