// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement/blocktable"
)

// Usual is the request that people commonly make of a model.
type Usual struct {
	Published  string // the name of the published model; empty if the model is none
	Workload   string // as ParseWorkload reads it, without references; empty if the model is no published one
	Reference  bool   // the model edits one reference image of the output's size
	Guidance   bool   // a step runs two forwards, for the positive and the negative prompt
	Steps      int
	IsRecorded bool // the model runs as a recorded model
	IsPair     bool // two such models make an image, one after the other
	// FrameStep is the number of video frames in one latent frame, after the first. It is 0 for an image model.
	FrameStep int64
}

// defaultSteps is the default of ComfyUI's KSampler.
const defaultSteps = 20

// usualSteps returns the steps of published models that differ from defaultSteps. They come from the node pack's
// example workflows, or else from the model's own pipeline.
func usualSteps() map[string]int {
	return map[string]int{
		"flux1-schnell": 4, "chroma": 26, "flux2-klein-9b": 4, "flux2-klein-4b": 4, "flux3-klein": 16, "flux3-klein-base": 50,
		"wan2.1-causal-1.3b": 4, "wan2.1-causal-14b": 4,
		"wan2.1-14b": 30, "wan2.1-1.3b": 30, "qwen-image": 30, "qwen-image-2.1": 25, "z-image-turbo": 8, "z-image": 30, "lumina2": 25,
		"sd3.5-large-turbo": 4, "mochi": 30, "ltxv-13b": 30, "ltxv-2b": 30, "krea2-turbo": 8, "krea2-raw": 28,
	}
}

// UsualRequest returns the usual request of a model with these hyper-parameters, which may be nil. The names of the
// model and of its LoRAs tell variants apart, such as distilled ones and ones that edit images.
func UsualRequest(p arch.Params, name string, loras ...string) Usual {
	if p == nil {
		return Usual{Steps: defaultSteps}
	}
	names := append([]string{name}, loras...)
	u := Usual{Guidance: families.Branches(p, names...) > 1, FrameStep: p.Traits().Latent.Frames}
	published := matchPublished(p, name, u.Guidance)
	u.Published, u.Steps = published.Name, cmp.Or(usualSteps()[published.Name], defaultSteps)
	if words := maps.Clone(published.Workload); words != nil {
		delete(words, "width")
		delete(words, "height")
		u.Workload = WithDefaults(fmt.Sprintf("%dx%d", published.Workload["width"], published.Workload["height"]), words)
	}
	words := strings.FieldsFunc(strings.ToLower(name), func(r rune) bool { return r < 'a' || r > 'z' })
	u.Reference = p.Traits().References.Max > 0 && (slices.Contains(words, "edit") || slices.Contains(words, "kontext"))
	if experts := p.Traits().Experts; experts != nil { // WAN 2.1 has the same shapes, so the name decides
		u.IsPair = strings.HasPrefix(published.Name, "wan2.2") || experts.ForFile(name) >= 0
	}
	switch {
	case u.Reference && published.Name == "qwen-image":
		u.Workload, u.Steps = strings.Replace(u.Workload, "1328x1328", "1024x1024", 1), 40 // edits are made at one megapixel
	case strings.HasPrefix(published.Name, "flux2-klein") && slices.Contains(words, "base"):
		u.Guidance, u.Steps = true, defaultSteps
	}
	u.Steps = cmp.Or(statedSteps(names), min(u.Steps, cmp.Or(distilledSteps(names), u.Steps)))
	return u
}

// matchPublished returns the published model that a name means, or else one with the same hyper-parameters, or else
// the zero value.
func matchPublished(p arch.Params, name string, guidance bool) (match arch.Published) {
	named, _, _ := blocktable.LookupVariant(name) // a file may have any name
	own, err := arch.HyperParameters(p)
	for _, m := range families.Published() {
		if m.Params.Arch() != p.Arch() {
			continue
		}
		if m.Name == named.Name {
			return m
		}
		theirs, theirErr := arch.HyperParameters(m.Params)
		better := match.Name == "" || (match.Branches > 1) != guidance && (m.Branches > 1) == guidance
		if err == nil && theirErr == nil && maps.Equal(own, theirs) && better {
			match = m
		}
	}
	return match
}

var stepsInName = regexp.MustCompile(`(?i)(?:^|[^0-9])([1-9][0-9]?)[-_ ]?steps?`)

// statedSteps returns the steps that a name states, as in Lightning-8steps, or 0.
func statedSteps(names []string) int {
	for _, name := range names {
		if m := stepsInName.FindStringSubmatch(name); m != nil {
			n, _ := strconv.Atoi(m[1]) // one or two digits
			return n
		}
	}
	return 0
}

// distilledSteps returns the steps of the distillation that a name mentions, or 0.
func distilledSteps(names []string) int {
	all := strings.ToLower(strings.Join(names, " "))
	mentions := func(word string) bool { return strings.Contains(all, word) }
	switch {
	case slices.ContainsFunc([]string{"lightning", "lightx2v", "schnell"}, mentions):
		return 4
	case slices.ContainsFunc([]string{"distill", "turbo", "lcm"}, mentions):
		return 8
	}
	return 0
}

// withReference adds the usual reference image to a workload that has none.
func (u Usual) withReference(workload string) string {
	words, _, err := ParseWorkload(workload)
	if width, _ := referenceWords(0); err != nil || !u.Reference || words[width] > 0 {
		return workload
	}
	return fmt.Sprintf("%s,ref=%dx%d", workload, words["width"], words["height"])
}
