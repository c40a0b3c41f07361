// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement/allocation"
)

type allocationView struct {
	String     string                 `json:"string"`
	Mode       string                 `json:"mode"`
	Compute    string                 `json:"compute_device"`
	Fits       bool                   `json:"fits"`
	Contiguous bool                   `json:"contiguous"` // each device has one range of blocks
	ModelBytes int64                  `json:"model_bytes"`
	FixedBytes int64                  `json:"fixed_bytes"` // on the compute device beside blocks
	Blocks     int                    `json:"blocks"`
	Assignment []segmentView          `json:"assignment"` // from head to tail
	Devices    []allocationDeviceView `json:"devices"`
	Warnings   []string               `json:"warnings"`
}

type segmentView struct {
	Device string `json:"device"`
	First  int    `json:"first_block"`
	Blocks int    `json:"blocks"`
}

type allocationDeviceView struct {
	Device string `json:"device"`
	Named  bool   `json:"named"`
	Asked  string `json:"asked"`       // as written
	Limit  int64  `json:"asked_bytes"` // what it comes to
	Given  int64  `json:"given_bytes"`
	Blocks int    `json:"blocks"`
	Free   int64  `json:"free_bytes"`
	Total  int64  `json:"total_bytes"`
	Why    string `json:"why"`
}

// allocationFlags are the flags that the commands on allocation strings share.
type allocationFlags struct {
	devices, blocks, model, compat string
	format                         *output.Format
}

func (f *allocationFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.devices, "devices", "", "comma-separated `list` of DEVICE=TOTAL or DEVICE=FREE/TOTAL, such as cpu=64GB,cuda:0=20GB/24GB")
	flags.StringVar(&f.blocks, "blocks", "", "the model's blocks from first to last, as a `list` of COUNTxSIZE, such as 19x680MB,38x283MB")
	flags.StringVar(&f.model, "model", "", "read the block sizes from this checkpoint `file` instead of --blocks")
	flags.StringVar(&f.compat, "compat", "", "with distorch2, follow the `rules` of ComfyUI-MultiGPU 2.6.3")
	f.format = cmdutil.AddOutputFlag(cmd)
}

func newAllocation(env *cmdutil.Env) *cobra.Command {
	cmd := cmdutil.Group(&cobra.Command{
		Use:   "allocation",
		Short: "Check, explain or generate a ComfyUI-MultiGPU allocation string",
		Long: `An allocation string, such as "cuda:0,2.5gb;cpu,*#cuda:0", says how much of a model
is stored on each device. These commands need no cluster. In their flags, as in the
strings, 1 GB is 2^30 bytes.

The exit code is 2 for an invalid string. It is 4 for a string that does not fit or
that names an unsupported kind of device. JSON and YAML list the result under
"assignment", from the first block to the last.`,
		Example: `# Generate a string for a 20 GB model and an 8 GB GPU.
distorch allocation generate --devices cpu=64GB,cuda:0=8GB --blocks 40x0.5GB

# See where a string puts each block.
distorch allocation explain 'cuda:0,2.5gb;cpu,*' --blocks 40x0.5GB --devices \
  cpu=64GB,cuda:0=24GB`,
	})
	check := &cobra.Command{
		Use:   "check STRING",
		Short: "Check that an allocation string is valid and fits",
		Long: `Checks that an allocation string is valid and that the model fits on the devices.
The exit code is 2 if the string is invalid, and 4 if the model does not fit.`,
		Example: `# Check a string against block sizes.
distorch allocation check 'cuda:0,2.5gb;cpu,*' \
  --devices cpu=64GB,cuda:0=24GB --blocks 40x0.5GB

# Check it against a checkpoint.
distorch allocation check 'cuda:0,50%;cpu,50%' \
  --devices cpu=64GB,cuda:0=24GB --model flux1-dev.safetensors`,
		Args: cmdutil.Args(1, "STRING"),
	}
	explain := &cobra.Command{
		Use:   "explain STRING",
		Short: "Show which blocks an allocation string puts on each device",
		Long: `Shows which blocks an allocation string puts on each device. For each device it also
shows the amount that the string asks for and the amount that the device gets.`,
		Example: `# Keep 2.5 GB on the GPU and the rest in RAM.
distorch allocation explain 'cuda:0,2.5gb;cpu,*' \
  --devices cpu=64GB,cuda:0=24GB --blocks 40x0.5GB

# Read the same string as ComfyUI-MultiGPU does.
distorch allocation explain 'cuda:0,2.5gb;cpu,*' --compat distorch2 \
  --devices cpu=64GB,cuda:0=24GB --blocks 40x0.5GB`,
		Args: cmdutil.Args(1, "STRING"),
	}
	for _, sub := range []*cobra.Command{check, explain} {
		var f allocationFlags
		f.add(sub)
		sub.ValidArgsFunction = cobra.NoFileCompletions
		sub.RunE = func(_ *cobra.Command, args []string) error {
			v, over, err := f.assign(args[0])
			if err != nil {
				return err
			}
			if err := v.print(env, *f.format, sub == explain); err != nil || sub == explain {
				return err
			}
			return over
		}
	}
	cmd.AddCommand(check, explain, newAllocationGenerate(env))
	return cmd
}

func newAllocationGenerate(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "generate",
		Short: "Generate an allocation string that fits",
		Long: `Generates an allocation string with which the model fits. By default it keeps as
much as possible on the GPU that computes, and offloads the rest.`,
		Example: `# Fit a 20 GB model on an 8 GB GPU.
distorch allocation generate --devices cpu=64GB,cuda:0=8GB --blocks 40x0.5GB

# Offload 4 GB although the model would fit.
distorch allocation generate --virtual-vram 4GB \
  --devices cpu=64GB,cuda:0=24GB --blocks 40x0.5GB`,
		Args: cmdutil.Args(0),
	}
	var f allocationFlags
	f.add(cmd)
	flags := cmd.Flags()
	compute := flags.String("compute", "", "the `device` that computes (default: the first GPU)")
	virtual := flags.String("virtual-vram", "", "`size` of the model to offload from that device, such as 4GB (default: as much as does not fit)")
	reserve := flags.String("reserve", "", "`size` of memory to keep free on every device")
	cmd.RunE = func(*cobra.Command, []string) error {
		devices, blocks, mode, err := f.input()
		if err != nil {
			return err
		}
		o := allocation.Options{Mode: mode, Compute: allocation.DeviceID(strings.TrimSpace(*compute))}
		for _, amount := range []struct {
			flag, text string
			bytes      *allocation.Bytes
		}{{"virtual-vram", *virtual, &o.Virtual}, {"reserve", *reserve, &o.Reserve}} {
			if amount.text == "" {
				continue
			}
			if *amount.bytes, err = allocation.ParseBytes(amount.text); err != nil {
				return cmdutil.UsageError(err)
			}
			cmdutil.WarnOfBareSize(env.Stderr, amount.flag, amount.text)
		}
		text, err := allocation.Generate(devices, blocks, o)
		if err != nil {
			return allocationError(err)
		}
		v, _, err := f.assign(text)
		if err != nil {
			return err
		}
		if *f.format != output.Table {
			return output.Write(env.Stdout, *f.format, v)
		}
		_, err = fmt.Fprintln(env.Stdout, text)
		return err
	}
	return cmd
}

// allocationError gives an error its exit code.
func allocationError(err error) error {
	var short *allocation.FitError
	var wrong *allocation.SyntaxError
	if errors.As(err, &short) || errors.As(err, &wrong) && wrong.Unsupported {
		return cmdutil.InfeasibleError(err)
	}
	return cmdutil.UsageError(err)
}

// input reads what the flags say.
func (f *allocationFlags) input() (devices []allocation.Device, blocks allocation.Blocks, mode allocation.Mode, err error) {
	mode = allocation.Default
	if f.compat != "" {
		if err := cmdutil.CheckChoice("compat", f.compat); err != nil {
			return nil, blocks, "", cmdutil.UsageError(err)
		}
		mode = allocation.Distorch2
	}
	if f.devices == "" {
		return nil, blocks, "", cmdutil.UsageError(errors.New("--devices is missing: name the devices with their memory, such as cpu=64GB,cuda:0=24GB"))
	}
	if devices, err = allocation.ParseDevices(f.devices); err != nil {
		return nil, blocks, "", cmdutil.UsageError(fmt.Errorf("--devices: %w", err))
	}
	switch {
	case (f.blocks == "") == (f.model == ""):
		return nil, blocks, "", cmdutil.UsageError(errors.New("give either --blocks or --model: the model's blocks, such as 40x0.5GB, or its file"))
	case f.model != "":
		blocks, err = storedBlocks(f.model)
		return devices, blocks, mode, err
	}
	if blocks.Runs, err = allocation.ParseBlocks(f.blocks); err != nil {
		return nil, blocks, "", cmdutil.UsageError(fmt.Errorf("--blocks: %w", err))
	}
	return devices, blocks, mode, nil
}

// storedBlocks are a checkpoint's blocks with the bytes that they have in the file.
func storedBlocks(path string) (b allocation.Blocks, err error) {
	f, err := deployspec.OpenCheckpoint(path)
	if err != nil {
		return b, err
	}
	defer f.Close()
	r, err := deployspec.Recognise(f)
	if err != nil {
		return b, fmt.Errorf("%s: %w", path, err)
	}
	m := r.Params.Build(arch.Options{})
	words, _, err := deployspec.ParseWorkload("1024x1024") // stored bytes do not depend on it
	if err != nil {
		return b, err
	}
	dims, err := m.Request(families.Workload(r.Params, words))
	if err != nil {
		return b, fmt.Errorf("%s: %w", path, err)
	}
	p, err := graph.Specialise(m, dims, r.ComputeDType())
	if err != nil {
		return b, fmt.Errorf("%s: %w", path, err)
	}
	t, err := p.Table(r.Stored)
	if err != nil {
		return b, fmt.Errorf("%s: %w", path, err)
	}
	for _, part := range t.Blocks {
		b.Runs = append(b.Runs, allocation.Run{Count: 1, Bytes: allocation.Bytes(part.Stored)})
	}
	b.Fixed = allocation.Bytes(t.Head.Stored + t.Tail.Stored)
	return b, nil
}

// assign reads and applies a string. Over is the error of one that is applied by distorch2's rules and does not fit.
func (f *allocationFlags) assign(text string) (v *allocationView, over, err error) {
	devices, blocks, mode, err := f.input()
	if err != nil {
		return nil, nil, err
	}
	e, err := allocation.Parse(text, mode)
	if err != nil {
		return nil, nil, allocationError(err)
	}
	r, err := allocation.Assign(e, devices, blocks)
	if err != nil {
		return nil, nil, allocationError(err)
	}
	layout := r.Layout()
	v = &allocationView{
		String: text, Mode: string(r.Mode), Compute: string(layout.Compute), Fits: true, Contiguous: layout.Contiguous, ModelBytes: int64(r.Bytes),
		FixedBytes: int64(blocks.Fixed), Blocks: r.Blocks, Warnings: append([]string{}, r.Warnings...),
	}
	for _, s := range layout.Spans {
		v.Assignment = append(v.Assignment, segmentView{string(s.Device), s.First, s.Blocks})
	}
	for _, u := range r.Devices {
		v.Devices = append(v.Devices, allocationDeviceView{
			string(u.ID), u.Named, u.Asked, int64(u.Limit), int64(u.Assigned), u.Blocks, int64(u.Free), int64(u.Total), u.Why,
		})
	}
	if u, ok := r.Over(); ok {
		v.Fits = false
		over = cmdutil.InfeasibleError(fmt.Errorf("by distorch2's rules %s would hold %s and has %s free, %s short; %q writes a string that fits",
			u.ID, u.Assigned+u.Fixed, u.Free, u.Over(), "distorch allocation generate --compat distorch2"))
	}
	return v, over, nil
}

func (v *allocationView) print(env *cmdutil.Env, format output.Format, explained bool) error {
	if format != output.Table {
		return output.Write(env.Stdout, format, v)
	}
	state := "fits"
	if !v.Fits {
		state = "does not fit"
	}
	if _, err := fmt.Fprintf(env.Stdout, "%s: %s in %s, computed on %s\n", state, cmdutil.Pluralize(v.Blocks, "block"), allocation.Bytes(v.ModelBytes), v.Compute); err != nil {
		return err
	}
	if err := v.table(env, explained); err != nil {
		return err
	}
	for _, w := range v.Warnings {
		if _, err := fmt.Fprintf(env.Stdout, "warning: %s\n", output.Clean(w)); err != nil {
			return err
		}
	}
	return nil
}

// table lists the ranges of blocks from head to tail, and with explained also the devices.
func (v *allocationView) table(env *cmdutil.Env, explained bool) error {
	rows := [][]string{}
	for _, s := range v.Assignment {
		span := fmt.Sprint(s.First)
		if s.Blocks > 1 {
			span = fmt.Sprintf("%d-%d", s.First, s.First+s.Blocks-1)
		}
		rows = append(rows, []string{span, s.Device})
	}
	if err := output.WriteTable(env.Stdout, []string{"BLOCKS", "DEVICE"}, rows); err != nil || !explained {
		return err
	}
	rows = [][]string{}
	for _, d := range v.Devices {
		asked, limit := d.Asked, ""
		if d.Named {
			limit = allocation.Bytes(d.Limit).String()
		}
		rows = append(rows, []string{d.Device, asked, limit, allocation.Bytes(d.Given).String(), fmt.Sprint(d.Blocks), allocation.Bytes(d.Free).String(), d.Why})
	}
	if _, err := fmt.Fprintln(env.Stdout); err != nil {
		return err
	}
	return output.WriteTable(env.Stdout, []string{"DEVICE", "ASKED", "UP TO", "GIVEN", "BLOCKS", "FREE", "WHY"}, rows)
}
