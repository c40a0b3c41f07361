// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/taehv"
)

// maxPathParts is the number of a path's last parts that may identify a model.
const maxPathParts = 3

// Trained has the settings that the makers of a causal model publish. The zero value is an unknown model.
type Trained struct {
	Title string
	Chunk int64 // latent frames; 0: unknown
	// Sink and Window count latent frames before the chunk, whereas the makers' windows include the sink and
	// the chunk. Both are unknown if Window is 0.
	Sink, Window int64
	Sigmas       []float32 // nil: unknown
}

// Workload returns the known settings as words of a workload.
func (t Trained) Workload() map[string]int64 {
	words := map[string]int64{}
	if t.Chunk > 0 {
		words["frames"] = t.Chunk * taehv.FramesPerLatent
	}
	if t.Window > 0 {
		words[causal.Sink], words[causal.Window] = t.Sink, t.Window
	}
	return words
}

// DefaultSigmas returns the noise levels of four even steps at shift 5.
func DefaultSigmas() []float32 { return []float32{1, 15.0 / 16, 5.0 / 6, 5.0 / 8, 0} }

// FindTrained identifies a causal model by the paths of its copies, because all such models have the same tensors.
// The model is unknown if two paths name different ones.
func FindTrained(paths ...string) (found Trained) {
	for _, path := range paths {
		t := findTrainedByPath(path)
		if t.Title == "" {
			continue
		}
		if found.Title != "" && found.Title != t.Title {
			return Trained{}
		}
		found = t
	}
	return found
}

// findTrainedByPath takes the model from the file's name, or else from the nearest folder. Any of them may name
// its variant, as in chunkwise/causal_forcing.pt.
func findTrainedByPath(path string) Trained {
	parts := strings.Split(strings.NewReplacer("-", "", "_", "", " ", "").Replace(strings.ToLower(naming.Normal(path))), "/")
	parts = parts[max(0, len(parts)-maxPathParts):]
	has := func(word string) bool { return strings.Contains(strings.Join(parts, "/"), word) }
	if slices.ContainsFunc([]string{"1step", "2step", "longvideo", "bidirectional"}, has) {
		return Trained{} // variants with other samplers
	}
	for _, part := range slices.Backward(parts) {
		is := func(model string) bool { return strings.Contains(part, model) }
		switch {
		case is("longlive"):
			return Trained{"LongLive", 3, 3, 6, DefaultSigmas()}
		case is("krearealtime"): // its makers compute the cache again for each chunk
			return Trained{"Krea Realtime", 3, 0, 0, DefaultSigmas()}
		case is("selfforcing"):
			return Trained{"Self Forcing", 3, 0, 18, DefaultSigmas()}
		case is("causvid") && has("warp4step"):
			return Trained{"four-step CausVid", 3, 0, 18, []float32{1, 24.0 / 25, 8.0 / 9, 8.0 / 11, 0}}
		case is("causvid"):
			return Trained{"CausVid", 3, 0, 18, []float32{1, 0.757, 0.522, 0}}
		case is("causalforcing") && has("chunkwise") == has("framewise"):
			return Trained{"Causal Forcing", 0, 0, 20, DefaultSigmas()}
		case is("causalforcing") && has("chunkwise"):
			return Trained{"chunk-wise Causal Forcing", 3, 0, 18, DefaultSigmas()}
		case is("causalforcing"):
			return Trained{"frame-wise Causal Forcing", 1, 0, 20, DefaultSigmas()}
		}
	}
	return Trained{}
}
