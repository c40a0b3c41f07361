// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Commands that exchange the loaders of the open workflow. They edit the serialised workflow,
// in which nodes keep their ids, so links, positions, groups and subgraphs need no change.

import { api } from "../../scripts/api.js";
import { app } from "../../scripts/app.js";
import { fetchTable, findLoader, listLostSettings } from "./loader_table.js";
import { SUBGRAPH_INPUTS, findLink, moveLinks, removeLink, traceTextGeneration } from "./workflow_links.js";

// The parts of a workflow that the pack's classes load, as the cluster's forecast names them.
const PARTS = {
	DistorchLoadDiffusionModel: ["diffusion"],
	DistorchLoadCheckpoint: ["diffusion", "text_encoder", "vae"],
	DistorchLoadCLIP: ["text_encoder"],
	DistorchLoadLTXTextEncoder: ["text_encoder"],
	DistorchLoadVAE: ["vae"],
	DistorchLoadLTXAudioVAE: ["vae"],
};
const PART_NAMES = { diffusion: "diffusion model", text_encoder: "text encoder", vae: "VAE" };
const MAX_COMPARED_MODELS = 4;
const MOVE_ALL = "Move all loaders to the distorch cluster";
const CHECKPOINT_LOADER = "CheckpointLoaderSimple";
const CLIP_NAME = /^clip_name\d/;
const DEVICE_INPUT = /(^|_)device$/;
const TEXT_NODE = "PrimitiveString";
const TEXT_NODE_SIZE = [320, 60];
const NO_FILE = "(none)";
const PICKLE = /\.(ckpt|pt2?|pth|bin|pkl)$/i;
const LOCAL_VAE = /^(pixel_space$|(light)?tae)/; // entries of ComfyUI's Load VAE that are no files of a vae folder
const KIND_FOLDER = /^(.*\/)?(diffusion_models|unet|checkpoints|text_encoders|clip|vae|clip_vision|controlnet|t2i_adapter|model_patches|(latent_)?upscale_models)\//;
const BEFORE = "distorch_moved_from"; // a node's property: its class and values before the last move
const SPLIT_FROM = "distorch_split_from"; // a property of the loader for a checkpoint's local parts: the moved node's id
const NAME_OF = "distorch_name_of"; // a property of the text node with a moved loader's file name: the loader's id
const LOADER_GAP = 60; // pixels between such a node and the moved one, with a title bar
const WIDGET_TYPES = ["COMBO", "STRING", "FLOAT", "INT", "BOOLEAN"];

// Returns the name, choices and default of each widget of a node class, in the page's order.
function widgetsOf(definition) {
	const inputs = Object.entries({ ...definition.input.required, ...definition.input.optional });
	return inputs
		.filter(([, [type, options]]) => !options?.forceInput && (Array.isArray(type) || WIDGET_TYPES.includes(type)))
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
	const fix = type in PARTS ? 'Add the node "Run on the cluster (distorch)" after this loader, or convert' : "Use its safetensors version, or convert";
	return `${file} is a pickle file, which only ComfyUI reads. ${fix} it as the manual describes under "Convert a PyTorch file"`;
}

// Returns the classes that can replace a node, best first, each with the renaming of its inputs.
function targetsOf(node, values, { table, toCluster }) {
	if (toCluster) {
		const loader = findLoader(table, node.type);
		return loader?.to ? [{ type: loader.to, files: Object.entries(loader.files), dtype: loader.dtype && [loader.dtype, "dtype"] }] : [];
	}
	const used = Object.keys(values).filter((name) => CLIP_NAME.test(name) && values[name] !== NO_FILE);
	const fits = ({ to, files }) => to === node.type && (to !== "DistorchLoadCLIP" || Object.keys(files).length === Math.max(1, used.length));
	const before = node.properties?.[BEFORE]?.type;
	return [...(before ? [before] : []), ...Object.keys(table.loaders)]
		.map((type) => [type, findLoader(table, type)])
		.filter(([, loader]) => loader && fits(loader))
		.map(([type, { files, dtype }]) => ({ type, files: Object.entries(files).map(([local, ours]) => [ours, local]), dtype: dtype && ["dtype", dtype] }));
}

// Returns the widget values of the new node and the new names of inputs, or why this class cannot take the node's place.
function planMove(node, values, connected, target, { definitions, table, toCluster }) {
	const widgets = widgetsOf(definitions[target.type]);
	const before = node.properties?.[BEFORE];
	const isOffered = ([name, value]) => widgets.find((w) => w.name === name)?.choices?.includes(value);
	const isPlainForm = before && findLoader(table, before.type)?.plain === target.type;
	const kept = before?.type === target.type ? before.values : isPlainForm ? Object.fromEntries(Object.entries(before.values).filter(isOffered)) : {};
	const next = Object.fromEntries(widgets.map(({ name, initial }) => [name, (!CLIP_NAME.test(name) ? kept[name] : undefined) ?? initial]));
	const choices = (name) => widgets.find((w) => w.name === name)?.choices ?? [];
	const names = Object.fromEntries(target.files);
	for (const [from, to] of target.files) {
		const ownMenu = definitions[node.type] ? (widgetsOf(definitions[node.type]).find((w) => w.name === from)?.choices ?? []) : [values[from]];
		const file = toCluster ? values[from] : currentName(ownMenu, values[from]);
		next[to] = target.isPlain ? file : findFile(choices(to), ownMenu, file, [from, to].includes("model"));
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
	for (const name of target.isPlain ? Object.keys(values) : []) {
		if (choices(name).includes(values[name])) {
			[next[name], names[name]] = [values[name], name];
		}
	}
	const carried = Object.keys(names);
	if (target.dtype) {
		const [from, to] = target.dtype;
		const dtype = choices(to).find((choice) => choice.replace("fp", "f") === String(values[from]).replace("fp", "f"));
		if (dtype) {
			next[to] = dtype;
			carried.push(from);
		}
	}
	const lost = connected.find((name) => !(name in names));
	return lost ? { why: `its input ${lost} is connected, and ${target.type} has no such input` } : { next, names, carried };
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
		input.name = input.localized_name = names[input.name] ?? input.name;
		input.widget &&= { name: input.name };
		const link = graph.links.find((l) => (l.id ?? l[0]) === input.link);
		link[Array.isArray(link) ? 4 : "target_slot"] = slot;
	});
	for (const entry of promoted) {
		entry[1] = names[entry[1]];
	}
}

// Returns the inputs of a node that take their device from another node of its graph, such as MultiGPU's selector.
function listDeviceInputs(node, graph) {
	const isFromNode = (input) => ![undefined, SUBGRAPH_INPUTS].includes(findLink(graph, input.link)?.origin_id);
	return (node.inputs ?? []).filter((input) => DEVICE_INPUT.test(input.name) && isFromNode(input));
}

// Disconnects an input, and returns a sentence about that. It deletes an unused origin whose node pack is missing,
// because ComfyUI would refuse the workflow.
function disconnectDevice(input, graph, definitions) {
	const link = findLink(graph, input.link);
	removeLink(graph, link);
	input.link = null;
	const origin = graph.nodes.find((n) => n.id === link.origin_id);
	if (origin?.type.endsWith("MultiGPU") && !definitions[origin.type] && !origin.outputs?.some((output) => output.links?.length)) {
		graph.nodes.splice(graph.nodes.indexOf(origin), 1);
	}
	return `Its input ${input.name} is no longer connected.`;
}

// Moves the links of a loader's output with its file's name to a new text node. Returns whether there were any.
function splitName(node, slot, name, graph, graphs) {
	const isUsed = node.outputs?.[slot]?.links?.length > 0;
	if (isUsed) {
		const text = {
			id: takeNodeID(graphs),
			type: TEXT_NODE,
			title: "Model name",
			pos: [node.pos[0], node.pos[1] - TEXT_NODE_SIZE[1] - LOADER_GAP],
			size: TEXT_NODE_SIZE,
			flags: {},
			order: 0,
			mode: 0,
			inputs: [],
			outputs: [{ name: "STRING", type: "STRING", links: [] }],
			properties: { [NAME_OF]: node.id },
			widgets_values: [name],
		};
		moveLinks(graph, node, slot, text, 0);
		graph.nodes.push(text);
	}
	node.outputs?.splice(slot);
	return isUsed;
}

// Undoes splitName.
function joinName(node, slot, graph) {
	const text = graph.nodes.find((n) => n.properties?.[NAME_OF] === node.id);
	if (text && node.outputs?.length === slot && !text.inputs?.some((input) => input.link != null)) {
		node.outputs.push({ name: "STRING", type: "STRING", links: [] });
		moveLinks(graph, text, 0, node, slot);
		graph.nodes.splice(graph.nodes.indexOf(text), 1);
	}
}

// Returns the values that a subgraph's instances give a node's inputs, as [input's name, instance, widget's name,
// whether other nodes get that value too].
function instanceValues(node, graph, instances) {
	return (node.inputs ?? []).flatMap((input) => {
		const link = graph.links.find((l) => l.id === input.link && l.origin_id === SUBGRAPH_INPUTS);
		const widget = link && graph.inputs?.[link.origin_slot]?.name;
		const isShared = link && graph.links.some((l) => l !== link && l.origin_id === SUBGRAPH_INPUTS && l.origin_slot === link.origin_slot);
		return instances.filter((n) => widget in (n.widgets_values_named ?? {})).map((n) => [input.name, n, widget, isShared]);
	});
}

// Returns the reason for which a loader should stay in ComfyUI although nothing is wrong, or undefined.
function findReasonToStay(node, type, { fasterHere, generatesText }) {
	const parts = PARTS[type] ?? [];
	if (parts.includes("text_encoder") && generatesText(node)) {
		return { why: "its text encoder generates text, which only ComfyUI does" };
	}
	const used = parts.filter((_, slot) => node.outputs?.[slot]?.links?.length);
	const part = used[0] ?? parts[0];
	if ([part, ...used].every((p) => fasterHere.includes(p))) {
		return { why: `its ${PART_NAMES[part]} is expected to be faster in ComfyUI`, isForecast: true };
	}
}

// Returns the reason for which the cluster would load other weights than a loader does, or undefined.
function findObstacle({ extra_weights, converts_gguf, files, widgets }, values) {
	if (extra_weights && values[extra_weights] !== widgets[extra_weights]) {
		return `it merges ${values[extra_weights]} into the model`;
	}
	const gguf = Object.keys(files).find((name) => /\.gguf$/i.test(values[name]));
	return converts_gguf && gguf ? `its node pack converts the tensors of ${values[gguf]} differently from the cluster` : undefined;
}

// Makes a node one of the first class that can take its place. Returns sentences about the change, or why none can.
function replaceNode(node, values, given, targets, graph, context) {
	const { definitions, graphs, table } = context;
	if (given.some(([name, instance, widget]) => instance.widgets_values_named[widget] !== values[name])) {
		return { why: "the instances of its subgraph give it different values" };
	}
	const instances = graphs.flatMap((g) => g.nodes).filter((n) => n.type === graph.id);
	const promoted = instances.flatMap((n) => n.properties?.proxyWidgets ?? []).filter(([id]) => id === String(node.id));
	const devices = listDeviceInputs(node, graph);
	const linked = (node.inputs ?? []).filter((i) => i.link != null && !devices.includes(i) && i.type !== "MODEL");
	const connected = [...linked.map((i) => i.name), ...promoted.map(([, name]) => name)];
	const plans = targets.filter(({ type }) => definitions[type]).map((t) => ({ ...t, ...planMove(node, values, connected, t, context) }));
	const plan = plans.find(({ why }) => !why);
	if (!plan) {
		return { why: plans[0]?.why ?? `this ComfyUI has no node ${targets[0].type}` };
	}
	const [loader, nextLoader] = [node.type, plan.type].map((type) => findLoader(table, type));
	const [file] = plan.files[0];
	if (loader?.name_output && connected.includes(file) && node.outputs?.[loader.name_output]?.links?.length) {
		return { why: `its input ${file} is connected, and other nodes use that name` };
	}
	const changed = given.find(([name, , , isShared]) => isShared && slashed(plan.next[plan.names[name]]) !== slashed(values[name]));
	if (changed) {
		return { why: `other nodes share its input ${changed[0]}, which would change to ${plan.next[plan.names[changed[0]]]}` };
	}
	const defaults = Object.fromEntries((definitions[node.type] ? widgetsOf(definitions[node.type]) : []).map((w) => [w.name, w.initial]));
	const lost = listLostSettings(values, { ...defaults, ...loader?.widgets }, [...plan.carried, ...devices.map((i) => i.name)]);
	const notes = lost.length ? [`It no longer uses ${lost.join(", ")}.`] : [];
	notes.push(...devices.map((input) => disconnectDevice(input, graph, definitions)));
	if (loader?.name_output && splitName(node, loader.name_output, values[file], graph, graphs)) {
		notes.push('The new node "Model name" has its file\'s name, so change both together.');
	}
	if (nextLoader?.name_output) {
		joinName(node, nextLoader.name_output, graph);
	}
	applyMove(node, graph, promoted, values, plan.type, plan);
	for (const [name, instance, widget, isShared] of given) {
		if (isShared && context.toCluster) {
			continue; // a loader that stays needs ComfyUI's spelling, which the cluster accepts too
		}
		instance.widgets_values_named[widget] = plan.next[plan.names[name]];
		instance.widgets_values[Object.keys(instance.widgets_values_named).indexOf(widget)] = plan.next[plan.names[name]];
	}
	const [from, to] = [values[file], plan.next[plan.names[file]]];
	const isRenamed = plan.names[file] === "model" && slashed(from) !== slashed(to);
	return { notes: isRenamed ? [`It now loads ${to} instead of ${from}.`, ...notes] : notes };
}

// Moves one node. Returns undefined for a node that is not concerned, and otherwise a result with these fields:
// why it stays, whether that isProblem or isForecast, the class with which it stays, and notes about the changes.
function moveNode(node, graph, context) {
	const { definitions, graphs, table, toCluster } = context;
	const [definition, loader] = [definitions[node.type], findLoader(table, node.type)];
	const widgets = definition ? widgetsOf(definition) : Object.entries(loader?.widgets ?? {}).map(([name, initial]) => ({ name, initial }));
	const values = Object.fromEntries(widgets.map((w, i) => [w.name, node.widgets_values?.[i] ?? w.initial]));
	const given = instanceValues(node, graph, graphs.flatMap((g) => g.nodes).filter((n) => n.type === graph.id));
	given.forEach(([name, instance, widget]) => (values[name] = instance.widgets_values_named[widget]));
	const targets = targetsOf(node, values, context);
	if (toCluster && PARTS[node.type]?.includes("text_encoder") && context.generatesText(node)) {
		return { why: "it is on the cluster, which cannot generate text. Move the loaders back, and then to the cluster again", isProblem: true };
	}
	if (targets.length === 0 && !(toCluster && /Loader/.test(node.type) && !/lora/i.test(node.type))) {
		return undefined;
	}
	let result = targets.length === 0 ? { why: "distorch has no such loader", isProblem: true } : toCluster && findReasonToStay(node, targets[0].type, context);
	if (!result) {
		const obstacle = toCluster && findObstacle(loader, values);
		result = obstacle ? { why: obstacle } : replaceNode(node, values, given, targets, graph, context);
		result.isProblem = Boolean(result.why);
	}
	if (result.why && !definition && loader?.plain) {
		const plain = { type: loader.plain, files: Object.keys(loader.files).map((name) => [name, name]), isPlain: true };
		const { notes } = replaceNode(node, values, given, [plain], graph, context);
		return notes ? { ...result, notes, staysAs: plain.type } : result;
	}
	return result;
}

// Returns a workflow and all its subgraphs.
function graphsOf(workflow) {
	return [workflow, ...(workflow.definitions?.subgraphs ?? []).flatMap(graphsOf)];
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

// Adds ComfyUI's loader above a moved checkpoint, for the parts that are faster here. Returns these parts.
// A loader whose file is chosen elsewhere is not split, because the second one would not follow that choice.
function splitCheckpoint(node, graph, { graphs, fasterHere }) {
	const parts = partsInUse(node, fasterHere);
	const isPromoted = graphs.some((g) => g.nodes.some((n) => n.properties?.proxyWidgets?.some(([id]) => id === String(node.id))));
	if (parts.length === 0 || node.inputs.length > 0 || isPromoted) {
		return [];
	}
	const { [BEFORE]: before, ...properties } = node.properties;
	const local = {
		...structuredClone(node),
		id: takeNodeID(graphs),
		type: CHECKPOINT_LOADER,
		pos: [node.pos[0], node.pos[1] - (node.size?.[1] ?? 0) - LOADER_GAP],
		properties: { ...properties, "Node name for S&R": CHECKPOINT_LOADER, [SPLIT_FROM]: node.id },
		outputs: node.outputs.map((output) => ({ ...output, links: [] })),
		widgets_values: [before.values.ckpt_name],
		widgets_values_named: node.widgets_values_named && { ckpt_name: before.values.ckpt_name },
	};
	for (const slot of parts.map((part) => PARTS[node.type].indexOf(part))) {
		moveLinks(graph, node, slot, local, slot);
	}
	graph.nodes.push(local);
	return parts;
}

// Undoes splitCheckpoint wherever both loaders have the same file, and are on the same side again.
function joinCheckpoints(graph) {
	const isEqual = (a, b) =>
		a.mode === b.mode &&
		(a.type === b.type ? String(a.widgets_values) === String(b.widgets_values) : !(a.type in PARTS) && b.type === CHECKPOINT_LOADER && a.widgets_values[0] === b.widgets_values[0]);
	const hasInputs = (node) => node.inputs?.some((input) => input.link != null);
	for (const local of [...graph.nodes]) {
		const node = graph.nodes.find((n) => n !== local && n.id === local.properties?.[SPLIT_FROM]);
		if (node && isEqual(node, local) && !hasInputs(node) && !hasInputs(local)) {
			local.outputs.forEach((_, slot) => moveLinks(graph, local, slot, node, slot));
			graph.nodes.splice(graph.nodes.indexOf(local), 1);
		}
	}
}

// Returns a copy of the open workflow with its loaders moved, and the result of each node that is concerned.
function movedWorkflow(known, toCluster, fasterHere) {
	const workflow = readWorkflow();
	const graphs = graphsOf(workflow);
	const context = { ...known, graphs, toCluster, fasterHere, generatesText: traceTextGeneration(graphs) };
	const results = graphs.flatMap((graph) =>
		[...graph.nodes].flatMap((node) => {
			const name = `${node.title ?? known.definitions[node.type]?.display_name ?? node.type} (#${node.id})`;
			const result = moveNode(node, graph, context);
			return result ? [{ ...result, node, name, kept: result.why ? [] : splitCheckpoint(node, graph, context) }] : [];
		}),
	);
	graphs.forEach(joinCheckpoints);
	return { workflow, results };
}

// Returns the parts that are forecast to be faster in ComfyUI with each of the workflow's diffusion models,
// and a sentence about each one-time copy that the forecasts need.
async function fetchForecast(known) {
	const { workflow } = movedWorkflow(known, true, []); // it has the cluster's names of the files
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

// Returns a line about a node that stays or has changed more than its class, and otherwise "".
function describeResult({ node, name, why, staysAs, notes = [], kept }, fasterHere) {
	if (why) {
		return [`${name} stays${staysAs ? ` as ComfyUI's ${staysAs}` : ""}: ${why}.`, ...notes].join(" ");
	}
	const parts = (kept.length > 0 ? kept : partsInUse(node, fasterHere)).map((part) => PART_NAMES[part]).join(" and ");
	const advice =
		kept.length > 0
			? `A second loader keeps its ${parts} in ComfyUI, which is expected to be faster.`
			: `A separate ComfyUI loader for its ${parts} is expected to be faster.`;
	const sentences = parts ? [...notes, advice] : notes;
	return sentences.length > 0 ? [`${name} moved.`, ...sentences].join(" ") : "";
}

function readWorkflow() {
	return JSON.parse(JSON.stringify((app.rootGraph ?? app.graph).serialize()));
}

// Opens a workflow in place of the current one. If the page loses links, it restores the current one and returns false.
// An error in another pack's script ends the page's loading halfway, and the page does not pass that error on.
async function replaceWorkflow(workflow) {
	const countLinks = ({ nodes }) => nodes.flatMap((node) => node.inputs ?? []).filter((input) => input.link != null).length;
	const open = (data) => app.loadGraphData(data, true, false, app.extensionManager.workflow?.activeWorkflow);
	const [before, expected] = [readWorkflow(), countLinks(workflow)];
	await open(workflow);
	if (countLinks(readWorkflow()) >= expected) {
		return true;
	}
	await open(before);
	return false;
}

async function moveLoaders(toCluster, isForced = false) {
	const known = { definitions: await api.getNodeDefs(), table: await fetchTable() };
	const { fasterHere = [], copies = [] } = toCluster && !isForced ? await fetchForecast(known) : {};
	const { workflow, results } = movedWorkflow(known, toCluster, fasterHere);
	const moved = results.filter(({ why }) => !why).length;
	if (moved > 0 || results.some(({ staysAs }) => staysAs)) {
		await app.refreshComboInNodes?.(); // the page's menus may be older than the definitions
		if (!(await replaceWorkflow(workflow))) {
			const detail = "The page could not open the changed workflow, so the former one was opened again. Update the node pack that the page's error names, or turn on Use my other GPUs instead.";
			app.extensionManager.toast.add({ severity: "error", summary: "No loader was moved", detail });
			return;
		}
	}
	const lines = results.map((result) => describeResult(result, fasterHere)).filter(Boolean);
	if (results.some(({ isForecast, kept }) => isForecast || kept.length > 0)) {
		lines.push(`"${MOVE_ALL}" ignores the forecast.`);
	}
	lines.push(...copies);
	const hasProblem = results.some(({ isProblem }) => isProblem);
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
