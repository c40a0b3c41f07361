// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package models

import (
	"archive/zip"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/ptconvert"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/model/checkpoint"
)

const convertedExtension = ".safetensors"

func newModelsConvert(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "convert FILE",
		Short: "Convert a PyTorch checkpoint or LoRA to safetensors",
		Long: `Writes the weights of a .pt, .pth, .ckpt or .bin file on this machine as a safetensors
file beside it. Values and data types stay the same, and no file is replaced.

It needs PyTorch 2.6 or newer, such as ComfyUI's, and no cluster. It loads only
weights. A file that contains code is refused with exit code 4.

From a training checkpoint it takes the entry with the model's weights, such as
generator_ema, generator, generator_lora or state_dict, and lists the others.`,
		Example: `# Convert Self Forcing for distorch stream and Sampler AR Video.
distorch models convert self_forcing_dmd.pt --causal

# Convert a LoRA, and give it a better name.
distorch models convert lora.pt --out longlive_lora.safetensors`,
		Args: cmdutil.Args(1, "FILE"),
	}
	flags, format := cmd.Flags(), cmdutil.AddOutputFlag(cmd)
	out := flags.String("out", "", "`file` to write (default: FILE with the extension .safetensors)")
	key := flags.String("key", "", "`name` of the entry with the weights, if the file has several")
	isCausal := flags.Bool("causal", false, "mark the model as a causal WAN")
	config.Flag(flags, "python", "agent.torch.python", "Python `program` with PyTorch (default: ComfyUI's, or the one on PATH)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		cfg, _, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		r := ptconvert.Request{Input: home.Expand(args[0]), Key: *key}
		r.Output = cmp.Or(home.Expand(*out), strings.TrimSuffix(r.Input, filepath.Ext(r.Input))+convertedExtension)
		if err := checkConversion(r); err != nil {
			return err
		}
		if *isCausal {
			r.Metadata = map[string]string{"config": `{"transformer": {"causal_ar": true}}`}
		}
		search := assemble.TorchSearch(cfg)
		search.Models = append(search.Models, filepath.Dir(r.Input)) // it may be inside a ComfyUI
		result, err := ptconvert.Convert(cmd.Context(), cmdutil.Map(torch.Find(search), func(c torch.Candidate) string { return c.Python }), r)
		if err != nil {
			return conversionError(fmt.Errorf("convert %s: %w", r.Input, err))
		}
		return env.Print(*format, result, func(w io.Writer) error { return writeConverted(w, result, *isCausal) })
	}
	return cmd
}

// checkConversion refuses the requests that need no Python to be refused, such as a web page from a failed download.
func checkConversion(r ptconvert.Request) error {
	if filepath.Ext(r.Output) != convertedExtension {
		return cmdutil.UsageError(fmt.Errorf("--out %s: give a file name that ends in %s", r.Output, convertedExtension))
	}
	if archive, err := zip.OpenReader(r.Input); err == nil { // its first entry need not show that it is PyTorch's
		return archive.Close()
	}
	f, err := checkpoint.Open(r.Input)
	switch {
	case err == nil:
		_ = f.Close() // it was only read
		return cmdutil.UsageError(fmt.Errorf("%s needs no conversion; use it with the extension .safetensors or .gguf", r.Input))
	case errors.Is(err, fs.ErrNotExist):
		return cmdutil.NotFoundError(fmt.Errorf("%s does not exist; give the path of a file on this machine", r.Input))
	case errors.Is(err, checkpoint.ErrUnsupported):
		return nil
	}
	return err
}

// conversionError gives a refusal its exit code, and removes control characters that the file has put into it.
func conversionError(err error) error {
	e, ok := errors.AsType[*ptconvert.Error](err)
	if !ok {
		return err
	}
	codes := map[string]int{ptconvert.KindRequest: cmdutil.ExitUsage, ptconvert.KindUnsupported: cmdutil.ExitInfeasible}
	return cmdutil.WithExitCode(cmp.Or(codes[e.Kind], cmdutil.ExitFailure), errors.New(output.Clean(err.Error())))
}

func writeConverted(w io.Writer, r *ptconvert.Result, isCausal bool) error {
	p := &cmdutil.Printer{W: w}
	p.Line("wrote %s: %d tensors from %s, %s", r.Path, r.Tensors, cmp.Or(r.Key, "the whole file"), output.Bytes(r.Bytes))
	if isCausal {
		p.Line("its metadata marks it as a causal WAN")
	}
	if len(r.Omitted) > 0 {
		p.Line("left out: %.500s", output.Clean(strings.Join(r.Omitted, ", ")))
	}
	return p.Err
}
