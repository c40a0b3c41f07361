// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// splitOf is a flag's word as a deployment has it: nothing for auto.
func splitOf(word string) string {
	if word = strings.ToLower(word); word == string(placement.SplitAuto) {
		return ""
	}
	return word
}

// Numerics returns the spec's value for --numerics, which is empty for "stable".
func Numerics(word string) string {
	if word = strings.ToLower(word); word == string(placement.NumericsStable) {
		return ""
	}
	return word
}

// ChangedFlags returns the flags on cmd's command line that are among those that add defines.
func ChangedFlags(cmd *cobra.Command, add func(*cobra.Command)) (names []string) {
	asks := &cobra.Command{}
	add(asks)
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if asks.Flags().Lookup(f.Name) != nil {
			names = append(names, "--"+f.Name)
		}
	})
	return names
}

// ParseDType parses the value of --dtype.
func ParseDType(name string) (tensor.DType, error) {
	if err := output.OneOf(strings.ToLower(name), cmdutil.Choices("dtype")); err != nil {
		return 0, fmt.Errorf("dtype %w; this build computes in no other", err)
	}
	return tensor.ParseDType(strings.ToUpper(name))
}

// Flags are the flags that plan and deploy share.
type Flags struct {
	Model, with, workload, DType                           string
	pins, excludes                                         []string
	loras                                                  []string
	loraMode                                               string
	allocation, compat, virtualVRAM, fit, reserve, storage string
	compute, split, kv                                     string
}

// Add defines the flags on cmd.
func (f *Flags) Add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.Model, "model", "", "checkpoint: its name, its id, or a file that a node holds too")
	flags.StringVar(&f.with, "with", "", "second checkpoint of a pair, such as WAN 2.2's for low noise levels beside --model's for high ones")
	flags.StringVar(&f.workload, "workload", "1024x1024", WorkloadHelp)
	flags.StringVar(&f.DType, "dtype", "", "compute dtype, f32 or bf16 (default: the model's own)")
	flags.StringSliceVar(&f.pins, "pin", nil, "AGENT=BLOCKS: put a number of blocks (a=21) or a range (a=0-20) on a node; pins together name every block, in order")
	flags.StringSliceVar(&f.excludes, "exclude", nil, "node not to use")
	flags.StringArrayVar(&f.loras, "lora", nil, "FILE[:STRENGTH][@high|@low|@both]: LoRA on the model, by its name, its id, or a file that nodes hold too; the suffix chooses a model of a pair; may be given several times")
	flags.StringVar(&f.loraMode, "lora-mode", string(lora.Add), "add: strengths may change with every run and step; merge: into the weights at load, as ComfyUI does")
	flags.StringVar(&f.allocation, "allocation", "", "place by hand: an allocation string, its devices as cuda:0 or NODE/cuda:0")
	flags.StringVar(&f.compat, "compat", "", "distorch2: read the allocation string by ComfyUI-MultiGPU's rules")
	flags.StringVar(&f.virtualVRAM, "virtual-vram", "", "keep all but so much of the model on one GPU and the rest in its node's RAM, such as 8GB (2^30 bytes each)")
	flags.StringVar(&f.fit, "fit", "fallback", "strict: all weights resident; fallback: stream what does not fit")
	flags.StringVar(&f.reserve, "reserve", "", "memory to keep free on every device, such as 1GB")
	flags.StringVar(&f.storage, "storage", "", "fp8: blocks rest in 8 bits, which changes values (default: as in the file)")
	flags.StringVar(&f.compute, "compute", "", "int8: multiply int8 layers as integers, which is faster and changes values (default: expand them)")
	flags.StringVar(&f.split, "split", string(placement.SplitAuto), "layers: each device has blocks of its own; tokens: nodes share each block, which is faster where links are; tensor: devices, of one node or of several, share the weights of each block; auto: what is faster")
	flags.StringVar(&f.kv, "kv", "", "int8: nodes that share tokens give each other K and V in 8 bits, which is half as much to send on slow links and changes values (default: as they are)")
}

// Spec returns the spec that the flags describe. The model reference is not resolved yet.
func (f *Flags) Spec(name string) (*pb.DeploymentSpec, error) {
	if f.Model == "" {
		return nil, cmdutil.UsageError(errors.New("--model is missing: name a checkpoint of `distorch models`"))
	}
	load, err := Workload(f.workload)
	if err != nil {
		return nil, err
	}
	if f.DType != "" {
		if _, err := ParseDType(f.DType); err != nil {
			return nil, cmdutil.UsageError(err)
		}
	}
	pins, err := parsePins(f.pins)
	if err != nil {
		return nil, err
	}
	loras, err := parseLoRAs(f.loras, f.loraMode)
	if err != nil {
		return nil, err
	}
	spec := &pb.DeploymentSpec{
		Name: name, Model: f.Model, Workload: load, Dtype: strings.ToLower(f.DType), Pins: pins, Excludes: f.excludes,
		Loras: loras, Allocation: f.allocation, Compat: f.compat, Fit: f.fit, Storage: f.storage, Compute: strings.ToLower(f.compute),
		With: f.with, Split: splitOf(f.split), Kv: strings.ToLower(f.kv),
	}
	if err := f.modes(); err != nil {
		return nil, err
	}
	if err := cmdutil.CheckChoice("fit", f.fit); f.fit != "" && err != nil {
		return nil, cmdutil.UsageError(err)
	}
	off, err := f.virtual()
	if err != nil {
		return nil, err
	}
	spec.VirtualVramBytes = uint64(off)
	reserve, err := f.reserved()
	spec.ReserveBytes = uint64(reserve)
	return spec, err
}

// reserved reads --reserve.
func (f *Flags) reserved() (placement.Bytes, error) {
	if f.reserve == "" {
		return 0, nil
	}
	n, err := cluster.ParseSize(f.reserve)
	if err != nil {
		return 0, cmdutil.UsageError(fmt.Errorf("--reserve: %w", err))
	}
	return n, nil
}

// parsePins reads pins in pipeline order; a count begins where the pin before
// it ends.
func parsePins(texts []string) ([]*pb.Pin, error) {
	parsed, err := placement.ParsePins(strings.Join(texts, ","))
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	var pins []*pb.Pin
	next := 0
	for _, p := range parsed {
		if !p.Ranged {
			p.First = next
		}
		next = p.First + p.Count
		pins = append(pins, &pb.Pin{Node: p.Node, FirstBlock: uint32(p.First), Blocks: uint32(p.Count)})
	}
	return pins, nil
}

// ParseObjective parses latency, pair, throughput or batch=N.
func ParseObjective(text string) (placement.Objective, error) {
	kind, _, _ := strings.Cut(strings.TrimSpace(text), "=")
	if err := output.OneOf(strings.ToLower(kind), cmdutil.Choices("objective")); err != nil {
		return placement.Objective{}, fmt.Errorf("objective %w", err)
	}
	return placement.ParseObjective(text)
}
