// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktables

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// partOptions holds the table options of each part of a workflow. A text encoder has much headroom,
// because prompts vary in length and its activations are small. A video VAE loops over its layers.
var partOptions = map[string]recording.Options{
	reconcile.PartDiffusion: {Headroom: 1.25},
	"text_encoder":          {Headroom: 4},
	"vae":                   {Headroom: 1.25, Whole: true},
	"clip_vision":           {Headroom: 1.25},
	"controlnet":            {Headroom: 1.25},
	"model_patch":           {Headroom: 1.25},
	"upscale_model":         {Headroom: 1.25},
}

// CompleteSpec rejects the settings that a recorded model cannot have, and fills in its defaults.
func CompleteSpec(spec *pb.DeploymentSpec) error {
	part := spec.GetRecorded().GetPart()
	_, isKnown := partOptions[part]
	switch {
	case !isKnown:
		return fmt.Errorf("recorded part %.40q: use one of %s", part, strings.Join(slices.Sorted(maps.Keys(partOptions)), ", "))
	case len(spec.Loras) > 0:
		return errors.New("a recorded model takes its LoRAs from its graphs; omit loras")
	case spec.With != "":
		return errors.New("a recorded model cannot be part of a pair; omit with, and deploy each model by itself")
	}
	spec.Workload = &pb.Workload{InFlight: spec.GetWorkload().GetInFlight()}
	if spec.Workload.InFlight == 0 && part != reconcile.PartDiffusion {
		spec.Workload.InFlight = 1
	}
	return nil
}

// maxOverlappedBytes is the size of a forward's inputs and outputs up to which a second slot costs little memory.
const maxOverlappedBytes = 64 * tensor.MiB

// SetDefaultInFlight sets the number of slots of a VAE or an upscale model whose client has given none. With two,
// an image or tile is computed while the previous one is transferred. A video has only one.
func SetDefaultInFlight(spec *pb.DeploymentSpec, t *recording.Table) {
	if part := spec.Recorded.Part; part != "vae" && part != "upscale_model" || spec.Workload.InFlight > 2 {
		return
	}
	if spec.Workload.InFlight = 2; t.Limits.Inputs+t.Limits.Output > maxOverlappedBytes {
		spec.Workload.InFlight = 1
	}
}

// Files returns the sorted ids of the cluster's files that graphs name, and the SHA-256 of the uploaded ones.
func Files(graphs []*recording.Graph) (held, uploaded []string) {
	for _, g := range graphs {
		for _, file := range g.Files() {
			if digest, ok := strings.CutPrefix(file, recording.BlobPrefix); ok {
				uploaded = append(uploaded, digest)
			} else {
				held = append(held, file)
			}
		}
	}
	slices.Sort(held)
	slices.Sort(uploaded)
	return slices.Compact(held), slices.Compact(uploaded)
}

// uploadNameDigits is how many digits of its SHA-256 name an uploaded file.
const uploadNameDigits = 16

// Resolve completes a spec that has a block table, and lists its files. A spec without the table, as a
// status has it, takes that of stored, which may be nil. names has the names of the cluster's files, by id.
func (c *Cache) Resolve(spec, stored *pb.DeploymentSpec, names map[string]string) error {
	if err := CompleteSpec(spec); err != nil {
		return err
	}
	if spec.Recorded.BlockNames = nil; len(spec.Recorded.Blocks) == 0 {
		spec.Recorded.Blocks = stored.GetRecorded().GetBlocks()
	}
	table := c.Get(spec.Recorded).Table
	if table == nil || spec.Model != MainFile(table) {
		return fmt.Errorf("deployment %s needs new recorded graphs of its model; queue a prompt that uses it in ComfyUI", spec.Name)
	}
	spec.Recorded.Files = filesOf(table, names)
	spec.ModelName = spec.Recorded.Files[0].Name
	return nil
}

func filesOf(t *recording.Table, names map[string]string) (out []*pb.RecordedFile) {
	for _, file := range t.Files {
		f := &pb.RecordedFile{Id: file, Name: cmp.Or(names[file], file)}
		if f.Id, f.Brought = strings.CutPrefix(file, recording.BlobPrefix); f.Brought {
			f.Name = fmt.Sprintf("upload %.*s", uploadNameDigits, f.Id)
		}
		out = append(out, f)
	}
	return out
}

// Headers holds the tensors of files, by the file's name in a graph and the tensor's name.
type Headers map[[2]string]recording.Stored

// ReadHeaders returns the headers of the cluster's files, without tensors of a dtype that this build does
// not know. The errors of read are returned unchanged.
func ReadHeaders(ctx context.Context, ids []string, read func(context.Context, string) (*pb.FileHeaderResponse, error)) (Headers, error) {
	h := Headers{}
	for _, id := range ids {
		header, err := read(ctx, id)
		if err != nil {
			return nil, err
		}
		for _, t := range header.GetTensors() {
			if dtype, err := tensor.ParseDType(t.GetDtype()); err == nil {
				h[[2]string{id, t.GetName()}] = recording.Stored{DType: dtype, Shape: t.GetShape(), Product: quantised.Product(t.GetProduct())}
			}
		}
	}
	return h, nil
}

// AddUploads reads the headers of files that a client uploaded. paths has their paths by SHA-256.
func (h Headers) AddUploads(digests []string, paths map[string]string) error {
	for _, digest := range digests {
		f, err := checkpoint.Open(paths[digest])
		if err == nil {
			isAmbiguous := checkpoint.LooksQuantised(f)
			for _, t := range f.Tensors() {
				h[[2]string{recording.BlobPrefix + digest, t.Name}] = recording.Stored{DType: t.DType, Shape: t.Shape, Product: t.Product, FileBytes: f.Size(), LooksQuantised: isAmbiguous}
			}
			err = f.Close()
		}
		if err != nil {
			return fmt.Errorf("blob %s: %w", digest, err)
		}
	}
	return nil
}

func (h Headers) lookup(file, name string) (recording.Stored, bool) {
	t, ok := h[[2]string{file, name}]
	return t, ok
}

// Roomy returns a table for the graphs with memory for somewhat larger ones.
func (h Headers) Roomy(part string, graphs []*recording.Graph) (*recording.Table, error) {
	return recording.NewTable(graphs, h.lookup, partOptions[part])
}

// Tight returns a table with memory for exactly these graphs.
func (h Headers) Tight(part string, graphs []*recording.Graph) (*recording.Table, error) {
	return recording.NewTable(graphs, h.lookup, recording.Options{Whole: partOptions[part].Whole})
}

// MainFile returns the id of the cluster's file with the most weights in a table. If the table has only
// uploads, it returns the SHA-256 of the largest.
func MainFile(t *recording.Table) string { return strings.TrimPrefix(t.Files[0], recording.BlobPrefix) }

// WithTable returns a copy of a spec with a table and its main file. Unless the spec names a dtype,
// it gets the one in which the graphs read most weights.
func WithTable(spec *pb.DeploymentSpec, t *recording.Table) *pb.DeploymentSpec {
	out := proto.CloneOf(spec)
	out.Model, out.Dtype = MainFile(t), cmp.Or(spec.Dtype, dominantDType(t.Model()))
	out.Recorded = &pb.RecordedModel{Part: spec.GetRecorded().GetPart(), Blocks: t.Encode()}
	return out
}

func dominantDType(m *graph.Model) string {
	elements := map[tensor.DType]int64{}
	for i := range m.Runs {
		block := &m.Runs[i].Block
		for k, w := range block.Nodes[0].Recorded.Weights {
			n, _ := block.Weights[k].Shape.Elements() // the table has bounded it
			elements[w.DType] += n
		}
	}
	most := slices.MaxFunc([]tensor.DType{tensor.F32, tensor.BF16, tensor.F16}, func(a, b tensor.DType) int { return cmp.Compare(elements[a], elements[b]) })
	return strings.ToLower(most.String())
}
