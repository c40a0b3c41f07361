// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// parse reads one node per line: "ID[@WORKER][/ABLE] TYPE:SOURCE...". ABLE has one letter per
// worker. Nodes whose id starts with "save" are outputs.
func parse(workers, text string) *Problem {
	p := &Problem{Workers: strings.Split(workers, ""), CanTransfer: map[string]bool{}}
	for _, w := range p.Workers {
		p.CanTransfer[w] = true
	}
	for line := range strings.Lines(strings.TrimSpace(text)) {
		words := strings.Fields(line)
		head, able, isRestricted := strings.Cut(words[0], "/")
		n := Node{Able: p.Workers}
		if n.ID, n.Assigned, _ = strings.Cut(head, "@"); isRestricted {
			n.Able = strings.Split(able, "")
		}
		n.Class = strings.ToUpper(n.ID)
		for _, word := range words[1:] {
			name, from, _ := strings.Cut(word, ":")
			n.Links = append(n.Links, Link{Input: strings.ToLower(name), From: Value{Node: from}, Type: name, IsInLoop: name == "LOOP"})
		}
		if p.Nodes = append(p.Nodes, n); strings.HasPrefix(n.ID, "save") {
			p.Outputs = append(p.Outputs, n.ID)
		}
	}
	return p
}

func summarise(parts []Part) string {
	var out []string
	for _, part := range parts {
		text := strings.Join(part.Workers, "") + ": " + strings.Join(part.Nodes, " ")
		if len(part.Resident) > 0 {
			text += " +" + strings.Join(part.Resident, " ")
		}
		out = append(out, text)
	}
	return strings.Join(out, " | ")
}

func TestPartition(t *testing.T) {
	for _, c := range []struct{ name, workers, graph, want string }{
		{"one assigned node is offloaded, and its loader is repeated", "abc", `
			ckpt
			lora MODEL:ckpt CLIP:ckpt
			text@b CLIP:lora
			empty
			sample MODEL:lora CONDITIONING:text LATENT:empty
			decode LATENT:sample VAE:ckpt
			save IMAGE:decode`, "b: ckpt lora text | ac: ckpt lora empty sample decode save"},
		{"a worker gets two parts and keeps its models", "ab", `
			unet
			first@a MODEL:unet
			upscale@b LATENT:first
			vae
			second@a MODEL:unet LATENT:upscale VAE:vae
			save LATENT:second`, "a: unet first +vae | b: upscale | a: unet vae second save"},
		{"classes force a split, and a pack's model stays with its node", "ab", `
			image
			load/b
			caption/b IMAGE:image FL2:load
			clip/a
			text STRING:caption CLIP:clip
			save CONDITIONING:text`, "b: image load caption | a: clip text save"},
		{"independent branches do not wait for each other", "abc", `
			left@a
			right@b
			save@c IMAGE:left MASK:right`, "a: left | b: right | c: save"},
		{"a pack's embeddings cross before its model", "ab", `
			t5@a
			text ENCODER:t5
			wan@b
			sample EMBEDS:text WANMODEL:wan
			save LATENT:sample`, "a: t5 text | b: wan sample save"},
		{"conditioning with a ControlNet stays with its sampler", "ab", `
			clip
			text@a CLIP:clip
			net
			apply CONDITIONING:text CONTROL_NET:net
			guide CONDITIONING:apply
			sample@b CONDITIONING:guide
			save LATENT:sample`, "a: clip text | b: net apply guide sample save"},
		{"a loop is one part, and waits for the data of its body", "ab", `
			start
			save1 LOOP:start
			image/b
			body/a LOOP:start IMAGE:image
			end LOOP:body LOOP:save1
			save2/a IMAGE:end`, "b: image | a: start save1 body end save2"},
		{"unused nodes are left out", "ab", "unused/a\nsave/b", "b: save"},
	} {
		parts, err := Partition(parse(c.workers, c.graph))
		if got := summarise(parts); err != nil || got != c.want {
			t.Errorf("%s:\n got %s (%v)\nwant %s", c.name, got, err, c.want)
		}
	}
}

func TestPartitionErrors(t *testing.T) {
	for graph, want := range map[string]string{
		"unet@a\nlora MODEL:unet\nsave@b MODEL:lora": `the MODEL link from node lora (LORA) to input "model" of node save (SAVE) carries a live object, ` +
			"which cannot leave its worker, but the first node must run on worker a and the second on worker b; " +
			"assign node unet (UNET) and node save (SAVE) to the same worker",
		"start\nx/a LOOP:start\ny/b LOOP:start\nsave LOOP:x LOOP:y": "belongs to a loop, which runs on one worker",
		"unet/a\nsave@b MODEL:unet":                                 "change or remove the assignment of node save (SAVE)",
		"unet/a\nsave/b MODEL:unet":                                 "install the node packs and model files of both on one worker",
		"save@a/b":                                                  "node save (SAVE) is assigned to worker a, which cannot run it",
		"image@a\nsave@c IMAGE:image":                               "worker c cannot exchange values",
	} {
		p := parse("abc", graph)
		p.CanTransfer["c"] = false
		if _, err := Partition(p); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %s", graph, err, want)
		}
	}
}

// randomProblem returns a graph of at most 7 nodes on 3 workers.
func randomProblem(rng *rand.Rand) *Problem {
	p := parse("abc", "")
	p.Live, p.Available = map[Value]bool{}, map[Value]bool{}
	types := []string{"MODEL", "IMAGE", "LATENT", "PACK"} // by slot
	count := 2 + rng.IntN(6)
	for i := range count {
		n := Node{ID: fmt.Sprint(i), Class: "C", Able: p.Workers}
		switch rng.IntN(4) {
		case 0:
			n.Assigned = p.Workers[rng.IntN(3)]
		case 1:
			n.Able = slices.Delete(slices.Clone(p.Workers), i%3, i%3+1)
		}
		for j := range min(i, rng.IntN(4)) {
			l := Link{Input: fmt.Sprint(j), From: Value{Node: fmt.Sprint(rng.IntN(i)), Slot: rng.IntN(4)}}
			l.Type = types[l.From.Slot]
			if r := rng.IntN(20); r == 0 && !p.Available[l.From] {
				p.Live[l.From] = true
			} else if r == 1 && l.Type != "MODEL" && !p.Live[l.From] {
				p.Available[l.From] = true
			}
			n.Links = append(n.Links, l)
		}
		if p.Nodes = append(p.Nodes, n); i == count-1 || rng.IntN(5) == 0 {
			p.Outputs = append(p.Outputs, n.ID)
		}
	}
	return p
}

func canRun(n Node, worker string) bool {
	return slices.Contains(n.Able, worker) && (n.Assigned == "" || n.Assigned == worker)
}

// isFeasible searches all placements without repeated nodes for one that splits no live link.
func isFeasible(p *Problem, placed map[string]string) bool {
	if len(placed) == len(p.Nodes) {
		return true
	}
	n := p.Nodes[len(placed)]
	defer delete(placed, n.ID)
	return slices.ContainsFunc(p.Workers, func(w string) bool {
		placed[n.ID] = w
		splits := func(l Link) bool { return (l.Type == "MODEL" || p.Live[l.From]) && placed[l.From.Node] != w }
		return canRun(n, w) && !slices.ContainsFunc(n.Links, splits) && isFeasible(p, placed)
	})
}

// execute runs the parts in order and returns the first broken rule.
func execute(p *Problem, parts []Part) error {
	sent, received := map[Value]bool{}, map[Value]bool{}
	var outputs []string
	for _, part := range parts {
		if len(part.Workers) == 0 || len(part.Outputs)+len(part.Sends) == 0 {
			return errors.New("a part has no worker or no result")
		}
		for i, id := range slices.Concat(part.Nodes, part.Resident) {
			n := p.Nodes[slices.IndexFunc(p.Nodes, func(n Node) bool { return n.ID == id })]
			if slices.ContainsFunc(part.Workers, func(w string) bool { return !canRun(n, w) }) {
				return fmt.Errorf("node %s is on a wrong worker", id)
			}
			for _, l := range n.Links {
				isReceived := slices.ContainsFunc(part.Receives, func(c Crossing) bool { return c.To == id && c.Link == l })
				switch {
				case isReceived && (l.Type == "MODEL" || p.Live[l.From]):
					return fmt.Errorf("the live value %v crosses", l.From)
				case isReceived && !sent[l.From] && !p.Available[l.From]:
					return fmt.Errorf("no earlier part sends %v", l.From)
				case !isReceived && !slices.Contains(slices.Concat(part.Nodes, part.Resident)[:i], l.From.Node):
					return fmt.Errorf("node %s lacks its input %v", id, l.From)
				}
				received[l.From] = received[l.From] || isReceived
			}
		}
		for _, v := range part.Sends {
			if sent[v] || p.Available[v] || !slices.Contains(part.Nodes, v.Node) {
				return fmt.Errorf("%v is sent twice, or without its node", v)
			}
			sent[v] = true
		}
		outputs = append(outputs, part.Outputs...)
	}
	for v := range sent {
		if !received[v] {
			return fmt.Errorf("no part receives %v", v)
		}
	}
	if slices.Sort(outputs); !slices.Equal(outputs, p.Outputs) {
		return fmt.Errorf("the outputs are %v", outputs)
	}
	return nil
}

func TestRandomGraphsGiveValidParts(t *testing.T) {
	split, refused := 0, 0
	for seed := range uint64(5000) {
		p := randomProblem(rand.New(rand.NewPCG(seed, 0)))
		parts, err := Partition(p)
		if err != nil {
			if refused++; isFeasible(p, map[string]string{}) {
				t.Fatalf("seed %d: a feasible prompt is refused: %v", seed, err)
			}
			continue
		}
		if err := execute(p, parts); err != nil {
			t.Fatalf("seed %d: %v\n%+v\n%+v", seed, err, p, parts)
		}
		if again, _ := Partition(p); !reflect.DeepEqual(parts, again) {
			t.Fatalf("seed %d: the parts are not deterministic", seed)
		}
		fitsOne := slices.ContainsFunc(p.Workers, func(w string) bool {
			return !slices.ContainsFunc(p.Nodes, func(n Node) bool { return n.Assigned != "" || !canRun(n, w) })
		})
		if len(parts) > 1 {
			if split++; fitsOne && slices.ContainsFunc(parts, func(part Part) bool { return len(part.Sends) > 0 }) {
				t.Fatalf("seed %d: a prompt that fits one worker is split: %s", seed, summarise(parts))
			}
		}
	}
	if split < 500 || refused < 50 {
		t.Errorf("only %d prompts were split and %d refused", split, refused)
	}
}

func TestReadAssignment(t *testing.T) {
	for meta, want := range map[string]Assignment{
		`{"title":"Decode @gpu-2 "}`:                  {Worker: "gpu-2", InTitle: true},
		`{"title":"Decode @a","distorch_worker":"b"}`: {Worker: "b"},
		`{"title":"Decode @a","distorch_worker":""}`:  {},
		`{"distorch_worker":4090}`:                    {Worker: "4090"},
		`{"title":"me@example.com"}`:                  {},
		`{"title":"@a is not last"}`:                  {},
		`{"title":"lonely @"}`:                        {},
		`{"title":7}`:                                 {},
		`[]`:                                          {},
	} {
		if got := ReadAssignment([]byte(meta)); got != want {
			t.Errorf("%s: got %+v, want %+v", meta, got, want)
		}
	}
}
