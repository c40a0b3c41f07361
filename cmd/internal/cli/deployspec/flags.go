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
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/kernels"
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
		return 0, fmt.Errorf("dtype %w; this build supports no other", err)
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
	compute, split, kv, stateBits, precision, kernels      string
	causal                                                 bool

	cmd *cobra.Command // its standard error receives warnings
}

// Add defines the flags on cmd.
func (f *Flags) Add(cmd *cobra.Command) {
	f.cmd = cmd
	flags := cmd.Flags()
	flags.StringVar(&f.Model, "model", "", "the `model`: its file name on any node (folder and extension are optional), its id (at least 6 digits), or the path of a file that a node also has")
	flags.StringVar(&f.with, "with", "", "second `model` of a pair, such as WAN 2.2's low-noise model; \"low\" finds it by the name of --model")
	flags.StringVar(&f.workload, "workload", "1024x1024", WorkloadHelp)
	flags.StringVar(&f.DType, "dtype", "", "data `type` to compute in: f32, bf16 or f16 (default: the model's own)")
	flags.StringSliceVar(&f.pins, "pin", nil, "place blocks on a node by hand, as `node=blocks`: a count (den=21) or a range (den=0-20); the pins together must name every block, in order")
	flags.StringSliceVar(&f.excludes, "exclude", nil, "do not use this `node`, or this device, such as den/cuda:0")
	flags.StringArrayVar(&f.loras, "lora", nil, "apply a LoRA, as `file[:strength]`, by name, id or path; with --with, the suffix @high, @low or @both chooses the model; repeatable")
	flags.StringVar(&f.loraMode, "lora-mode", string(lora.Add), "`mode` of applying LoRAs: add lets strengths change with every run and step; merge writes them into the weights at load time, as ComfyUI does")
	flags.StringVar(&f.allocation, "allocation", "", "place blocks by hand with an allocation `string`; devices are cuda:0 or NODE/cuda:0, and NODE/cpu may be another node's RAM")
	flags.StringVar(&f.compat, "compat", "", "with distorch2, read --allocation by the `rules` of ComfyUI-MultiGPU")
	flags.StringVar(&f.virtualVRAM, "virtual-vram", "", "offload this `size` of the model to RAM and keep the rest on the fastest GPU, such as 8GB (1 GB is 2^30 bytes here)")
	flags.StringVar(&f.fit, "fit", "fallback", "`policy` for weights that do not fit: fallback streams them from other devices, RAM or disk; strict refuses the model")
	flags.StringVar(&f.reserve, "reserve", "", "`size` of memory to keep free on every device, such as 1GB")
	flags.StringVar(&f.storage, "storage", "", "with fp8, keep weights in this 8-bit `format` in memory, which changes the result (default: as in the file)")
	flags.StringVar(&f.compute, "compute", "", "with int8, multiply the int8 layers of a quantised model in that `type`, which is faster and changes the result (default: dequantise them)")
	flags.StringVar(&f.split, "split", string(placement.SplitAuto), "`kind` of parallelism: layers gives each device its own blocks; tokens is sequence parallelism, which needs fast links and the weights on every node; tensor is tensor parallelism, which divides each block's weights; sums is tensor with partial sums, which changes the result; auto takes the fastest that --numerics allows")
	flags.StringVar(&f.kv, "kv", "", "with int8, sequence-parallel nodes exchange attention keys and values in that `type`, which halves the traffic and changes the result")
	flags.StringVar(&f.stateBits, "state-bits", "", StateBitsHelp)
	flags.BoolVar(&f.causal, "causal", false, "treat a WAN as a causal model although its file lacks the metadata; --workload then also takes sink=N (3), window=N (9) and caches=N (1)")
	flags.StringVar(&f.precision, "precision", string(kernels.Exact), PrecisionHelp)
	flags.StringVar(&f.kernels, "kernels", "", "force `kernels` whatever the precision, such as attention=int8,norm=reference; the value reference turns a role's kernel off, and fastest uses it where it passed the trial")
	help.Advanced(flags, "kernels", "dtype", "pin", "lora-mode", "allocation", "compat", "virtual-vram", "fit", "reserve", "storage", "compute", "split", "kv", "state-bits", "causal")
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
	loras, err := ParseLoRAs(f.loras, f.loraMode)
	if err != nil {
		return nil, err
	}
	spec := &pb.DeploymentSpec{
		Name: name, Model: f.Model, Workload: load, Dtype: strings.ToLower(f.DType), Pins: pins, Excludes: f.excludes,
		Loras: loras, Allocation: f.allocation, Compat: f.compat, Fit: f.fit, Storage: f.storage, Compute: strings.ToLower(f.compute),
		With: f.with, Split: splitOf(f.split), Kv: strings.ToLower(f.kv), Causal: f.causal,
	}
	if err := f.checkPlacementFlags(); err != nil {
		return nil, err
	}
	if err := errors.Join(f.setPrecision(spec), f.setStateBits(spec)); err != nil {
		return nil, cmdutil.UsageError(err)
	}
	off, err := f.parseVirtualVRAM()
	if err != nil {
		return nil, err
	}
	spec.VirtualVramBytes = uint64(off)
	reserve, err := f.parseReserve()
	spec.ReserveBytes = uint64(reserve)
	return spec, err
}

// parseReserve reads --reserve.
func (f *Flags) parseReserve() (placement.Bytes, error) {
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
