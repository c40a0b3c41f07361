// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Follows and edits the links of a serialised workflow.

/**
 * @typedef {number | string} ID
 * @typedef {{ id: ID, origin_id: ID, origin_slot: number, target_id: ID, target_slot: number, type?: string }} Link
 * @typedef {[ID, ID, number, ID, number, string?]} ShortLink A link of the outermost graph.
 * @typedef {{ name: string, type?: string, link?: ID | null }} Input
 * @typedef {{ id: ID, type: string, inputs?: Input[], outputs?: { links?: ID[] | null }[], widgets_values?: unknown[] }} Node
 * @typedef {{ id?: string, nodes: Node[], links: (Link | ShortLink)[], inputs?: { name: string }[] }} Graph
 */

export const SUBGRAPH_INPUTS = -10; // the id of the node from which a subgraph's inputs come
const SUBGRAPH_OUTPUTS = -20;
const TEXT_GENERATOR = /^TextGenerate/;
// No text encoder travels in a value of these types. Any other type may be a wildcard or a bundle of another pack.
const OTHER_TYPES = /^(MODEL|VAE|CONDITIONING|LATENT|IMAGE|MASK|VIDEO|AUDIO|STRING|INT|FLOAT|BOOLEAN|COMBO)$/;

/** @type {(link: Link | ShortLink) => Link} */
function expand(link) {
  if (!Array.isArray(link)) return link;
  const [id, origin_id, origin_slot, target_id, target_slot, type] = link;
  return { id, origin_id, origin_slot, target_id, target_slot, type };
}

/** @type {(graph: Graph, id: ID | null | undefined) => Link | undefined} */
export function findLink(graph, id) {
  return graph.links.map(expand).find((link) => link.id === id);
}

/**
 * Removes a link from the graph and from its origin.
 * @type {(graph: Graph, link: Link) => void}
 */
export function removeLink(graph, link) {
  graph.links = graph.links.filter((other) => expand(other).id !== link.id);
  const output = graph.nodes.find((node) => node.id === link.origin_id)?.outputs?.[link.origin_slot];
  if (output?.links) output.links = output.links.filter((id) => id !== link.id);
}

/**
 * Lets the links of an output start at an output of another node.
 * @type {(graph: Graph, from: Node, slot: number, to: Node, toSlot: number) => void}
 */
export function moveLinks(graph, from, slot, to, toSlot) {
  const [source, target] = [from.outputs?.[slot], to.outputs?.[toSlot]];
  if (!source || !target) return;
  const ids = source.links ?? [];
  for (const link of graph.links.filter((l) => ids.includes(expand(l).id))) {
    Object.assign(link, Array.isArray(link) ? { 1: to.id, 2: toSlot } : { origin_id: to.id, origin_slot: toSlot });
  }
  target.links = [...(target.links ?? []), ...ids];
  source.links = [];
}

/**
 * Returns whether the text encoder of a node reaches one that generates text. It follows LoRAs, switches, subgraphs
 * and KJNodes' Set and Get nodes. Bypassed nodes count, because the user may turn them on.
 * @param {Graph[]} graphs A workflow and all its subgraphs.
 * @returns {(node: Node) => boolean}
 */
export function traceTextGeneration(graphs) {
  const all = graphs.flatMap((graph) => graph.nodes.map((node) => ({ graph, node })));
  /** @type {Set<Node>} */
  const reached = new Set();
  /** @type {Set<string>} */
  const followed = new Set();

  /** @type {(graph: Graph, id: ID | null | undefined) => void} */
  function follow(graph, id) {
    const link = findLink(graph, id);
    const key = `${graphs.indexOf(graph)} ${id}`;
    if (!link || followed.has(key) || OTHER_TYPES.test(link.type ?? "")) return;
    followed.add(key);
    if (link.origin_id === SUBGRAPH_INPUTS) {
      const name = graph.inputs?.[link.origin_slot]?.name;
      for (const instance of all.filter(({ node }) => node.type === graph.id)) {
        follow(instance.graph, instance.node.inputs?.find((input) => input.name === name)?.link);
      }
      return;
    }
    const origin = graph.nodes.find((node) => node.id === link.origin_id);
    const inner = graphs.find((subgraph) => origin && subgraph.id === origin.type);
    if (inner) {
      for (const exit of inner.links.map(expand)) {
        if (exit.target_id === SUBGRAPH_OUTPUTS && exit.target_slot === link.origin_slot) follow(inner, exit.id);
      }
    } else if (origin) {
      visit(graph, origin);
    }
  }

  /** @type {(graph: Graph, node: Node) => void} */
  function visit(graph, node) {
    reached.add(node);
    for (const input of node.inputs ?? []) follow(graph, input.link);
    if (node.type !== "GetNode") return;
    for (const set of all.filter((other) => other.node.type === "SetNode")) {
      if (set.node.widgets_values?.[0] === node.widgets_values?.[0]) visit(set.graph, set.node);
    }
  }

  const generators = all.filter(({ node }) => TEXT_GENERATOR.test(node.type));
  for (const { graph, node } of generators) visit(graph, node);
  // The pack Use Everywhere connects a free input only when the prompt is queued.
  const hasBroadcast = all.some(({ node }) => /Anything Everywhere/.test(node.type));
  const hasFreeInput = generators.some(({ node }) => node.inputs?.some((i) => i.type === "CLIP" && i.link == null));
  return (node) => (hasBroadcast && hasFreeInput) || reached.has(node);
}
