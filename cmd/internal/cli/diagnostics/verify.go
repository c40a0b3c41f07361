// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/verify"
)

// errVerify means that an output is beyond its tolerance or could not be computed.
var errVerify = errors.New("verification failed")

type verifyFlags struct {
	engine    string
	stages    int
	isa       string
	threads   int
	python    string
	device    string
	stored    bool
	shares    string
	tensor    string
	sums      bool
	kv        string
	stateBits string
	compute   string
	dtype     string
	kernels   string
	output    output.Format
}

func newVerify(env *cmdutil.Env) *cobra.Command {
	var f verifyFlags
	cmd := &cobra.Command{
		Use:   "verify DIR...",
		Short: "Check this machine's results against reference outputs",
		Long: `Runs golden test cases on this machine, without a cluster. A case is a folder with a
model, its inputs, and the outputs of the reference implementation. DIR is a case or a
folder of cases.

For each output it prints the error, the tolerance, the first intermediate value that
deviates, and a BLAKE3 digest. The digest is the same on all machines of a numerics
class, which is a set of devices and kernels with bit-identical results. The table
summarises the intermediate values that are within tolerance. JSON and YAML list them
all.

The exit code is 1 if an output exceeds its tolerance or a case cannot be run.`,
		Example: `# In the source tree: check the FLUX.1 cases.
distorch verify model/arch/testdata/golden/flux/dev

# Check that splitting the model in three changes no digest.
distorch verify model/arch/testdata/golden/flux/dev --stages 3`,
		Args: atLeastOne("the folder of a case"),
		RunE: func(cmd *cobra.Command, args []string) error { return runVerify(env, cmd, args, f) },
	}
	flags := cmd.Flags()
	flags.StringVar(&f.engine, "engine", "native", "`engine` to run on: "+strings.Join(cmdutil.Choices("engine"), " or "))
	flags.IntVar(&f.stages, "stages", 1, "split the model into this `number` of stages, at most one per block")
	flags.StringVar(&f.isa, "isa", "auto", "CPU instruction `sets`, assigned to the stages in turn: "+strings.Join(cmdutil.Choices("isa"), ", "))
	flags.IntVar(&f.threads, "threads", 0, "`number` of threads per stage (default: one per core)")
	flags.StringVar(&f.python, "python", "", "with --engine torch: `path` of the Python to use (default: the one that an agent would use)")
	flags.StringVar(&f.device, "device", "", "with --engine torch: `device` such as cuda:0 or cpu (default: the first GPU, or else the CPU)")
	flags.BoolVar(&f.stored, "stored", false, "keep the weights in the file's format and dequantise them for every block")
	flags.StringVar(&f.shares, "shares", "", "use sequence parallelism over a number of devices, or with `shares` such as 50,30,20")
	flags.StringVar(&f.kv, "kv", "", "with --shares: exchange K and V in this `format` (int8), which changes the results")
	flags.StringVar(&f.stateBits, "state-bits", "", "code the hidden state in `N` bits (2, 3 or 4), and compare each forward with the uncoded one")
	flags.StringVar(&f.tensor, "tensor", "", "use tensor parallelism over a number of devices, or with `shares` such as 60,40")
	flags.BoolVar(&f.sums, "sums", false, "with --tensor: exchange partial sums, which transfers fewer bytes but changes the results")
	flags.StringVar(&f.compute, "compute", "", "multiply int8 layers in this `format` (int8), and compare with ComfyUI's int8 results (default: dequantise them)")
	flags.StringVar(&f.kernels, "kernels", "", "with --engine torch: use this `set` of fused kernels, such as int8=kitchen,norm=kitchen, and widen the tolerances for their rounding")
	flags.StringVar(&f.dtype, "dtype", "", "with --engine torch: also compute each forward in this `type` (f16), and compare it with the f32 reference")
	help.Advanced(flags, "dtype", "isa", "threads", "stored", "kv", "state-bits", "sums", "compute", "kernels")
	f.output = output.Table
	flags.VarP(&f.output, "output", "o", "output format")
	return cmd
}

// maxRanks is the largest count that --tensor and --shares accept.
const maxRanks = 64

// parseWeights parses a number of equal devices, or a list of their weights. It returns nil if
// text is neither.
func parseWeights(text string) (out []float64) {
	if n, err := strconv.Atoi(text); err == nil && n > 0 && n <= maxRanks {
		return slices.Repeat([]float64{1}, n)
	}
	for part := range strings.SplitSeq(text, ",") {
		w, err := strconv.ParseFloat(strings.TrimSpace(part), 64)
		if err != nil || !(w >= 0 && w <= 1e9) || !strings.Contains(text, ",") {
			return nil
		}
		out = append(out, w)
	}
	return out
}

// arithmetic checks --compute, --state-bits and --kernels, and sets them in a layout.
func (f verifyFlags) arithmetic(l *verify.Layout) error {
	if f.compute != "" {
		if err := cmdutil.CheckChoice("compute", f.compute); err != nil {
			return err
		}
		l.Int8 = true
	}
	bits, err := deployspec.StateBits(f.stateBits)
	if err != nil {
		return err
	}
	if l.StateBits = int(bits); bits > 0 && (f.kv != "" || f.tensor != "") {
		return errors.New("--state-bits cannot be combined with --kv or --tensor: use one of them")
	}
	set, err := kernels.Parse(f.kernels)
	if err != nil {
		return fmt.Errorf("--kernels: %w", err)
	}
	if l.Kernels = set.String(); l.Kernels != "" && f.engine != "torch" {
		return errors.New("--kernels needs the PyTorch engine: add --engine torch")
	}
	return nil
}

// layout creates the engines. The caller must call end to stop them.
func (f verifyFlags) layout(ctx context.Context, search torch.Search) (l verify.Layout, end func() error, err error) {
	l, end = verify.Layout{Stages: f.stages, Stored: f.stored}, func() error { return nil }
	if err := cmdutil.CheckChoice("engine", f.engine); err != nil {
		return l, end, err
	}
	if err := f.arithmetic(&l); err != nil {
		return l, end, err
	}
	if f.stages < 1 {
		return l, end, fmt.Errorf("--stages %d: at least 1", f.stages)
	}
	if f.shares != "" {
		if l.Shares = parseWeights(f.shares); l.Shares == nil || l.Shares[0] == 0 {
			return l, end, fmt.Errorf("--shares %q: want a number of devices from 1 to %d, or their shares such as 50,30,20, the first above 0", f.shares, maxRanks)
		}
	}
	if l.Narrow = f.kv != ""; l.Narrow && f.kv != "int8" {
		return l, end, fmt.Errorf("--kv %q: want int8", f.kv)
	}
	if l.Narrow && len(l.Shares) < 2 {
		return l, end, errors.New("--kv int8 needs sequence parallelism: add --shares 2")
	}
	if f.tensor != "" {
		if l.Tensor = parseWeights(f.tensor); l.Tensor == nil || len(l.Tensor) > maxRanks || slices.Contains(l.Tensor, 0) {
			return l, end, fmt.Errorf("--tensor %q: want a number of ranks from 1 to %d, or their shares such as 60,40, each above 0", f.tensor, maxRanks)
		}
		if len(l.Shares) > 0 {
			return l, end, errors.New("--shares (sequence parallelism) and --tensor (tensor parallelism) cannot be combined: use one of them")
		}
	}
	if l.Sums = f.sums; f.sums && f.tensor == "" {
		return l, end, errors.New("--sums goes with --tensor")
	}
	if l.F16 = f.dtype != ""; l.F16 && (f.dtype != "f16" || f.engine != "torch" || l.Narrow) {
		return l, end, fmt.Errorf("--dtype %q: want f16, with --engine torch and without --kv; f32 and bf16 are always verified", f.dtype)
	}
	if f.threads < 0 {
		return l, end, fmt.Errorf("--threads %d: 0 for one per core, or more", f.threads)
	}
	if f.engine == "torch" {
		// One PyTorch worker serves all stages.
		e, _, err := torch.First(ctx, search, torch.Config{Threads: f.threads, Only: engine.DeviceID(f.device)})
		if err != nil {
			return l, end, err
		}
		l.Engines = []engine.Engine{e}
		return l, e.Close, nil
	}
	if f.python != "" || f.device != "" {
		return l, end, errors.New("--python and --device go with --engine torch")
	}
	for name := range strings.SplitSeq(f.isa, ",") {
		name = strings.TrimSpace(name)
		if err := cmdutil.CheckChoice("isa", name); err != nil {
			return l, end, err
		}
		i, err := isa.Parse(name)
		if err != nil {
			return l, end, err
		}
		e, err := native.New(native.Config{ISA: i, Threads: f.threads})
		if err != nil {
			return l, end, err
		}
		l.Engines = append(l.Engines, engine.Engine(e))
	}
	return l, end, nil
}

func runVerify(env *cmdutil.Env, cmd *cobra.Command, dirs []string, f verifyFlags) (err error) {
	search := torch.Search{Python: f.python}
	if f.engine == "torch" && f.python == "" {
		cfg, _, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		search = assemble.TorchSearch(cfg)
	}
	l, end, err := f.layout(cmd.Context(), search)
	if err != nil {
		return cmdutil.UsageError(err)
	}
	defer func() { err = errors.Join(err, end()) }()
	var p verifyPrinter = newVerifyTable(cmd.OutOrStdout())
	switch f.output {
	case output.JSON:
		p = &verifyJSON{w: cmd.OutOrStdout()}
	case output.YAML:
		p = &verifyYAML{w: cmd.OutOrStdout()}
	}
	count, failed := 0, 0
	var printing error
	err = verify.Run(cmd.Context(), l, dirs, func(r verify.Record) {
		count++
		if !r.OK() {
			failed++
		}
		printing = errors.Join(printing, p.add(r))
	})
	if cmd.Context().Err() == nil {
		err = cmdutil.UsageError(err) // of the folders
	}
	if err := errors.Join(err, printing, p.end()); err != nil {
		return err
	}
	if failed > 0 {
		return fmt.Errorf("%w: %d of %d outputs exceed their tolerance or could not be computed", errVerify, failed, count)
	}
	return nil
}

type verifyPrinter interface {
	add(r verify.Record) error
	end() error
}

// verifyJSON prints an array, one record per line.
type verifyJSON struct {
	w     io.Writer
	begun bool
}

func (p *verifyJSON) add(r verify.Record) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	before := "[\n"
	if p.begun {
		before = ",\n"
	}
	p.begun = true
	_, err = fmt.Fprintf(p.w, "%s%s", before, text)
	return err
}

func (p *verifyJSON) end() error {
	text := "\n]\n"
	if !p.begun {
		text = "[]\n"
	}
	_, err := io.WriteString(p.w, text)
	return err
}

// verifyYAML prints a YAML sequence, one item at a time.
type verifyYAML struct {
	w     io.Writer
	begun bool
}

func (p *verifyYAML) add(r verify.Record) error {
	p.begun = true
	return output.WriteYAML(p.w, []verify.Record{r})
}

func (p *verifyYAML) end() error {
	if p.begun {
		return nil
	}
	return output.WriteYAML(p.w, []verify.Record{})
}

// verifyTable prints a row for each output. Intermediate values within tolerance share one row per
// case and dtype.
type verifyTable struct {
	w      *tabwriter.Writer
	inner  verify.Record // the worst of those not printed yet
	inners int
	begun  bool
}

func newVerifyTable(w io.Writer) *verifyTable {
	return &verifyTable{w: tabwriter.NewWriter(w, 0, 8, 2, ' ', 0)}
}

func (p *verifyTable) add(r verify.Record) error {
	kind, _, isInner := strings.Cut(r.Output, ".")
	isInner = isInner && strings.HasPrefix(kind, "tap") && r.OK()
	if p.inners > 0 && (!isInner || p.inner.Case != r.Case || p.inner.DType != r.DType) {
		p.flushInner()
	}
	if !isInner {
		p.row(r, r.Output)
		return nil
	}
	if p.inners == 0 || r.Error > p.inner.Error {
		p.inner = r
	}
	p.inners++
	return nil
}

func (p *verifyTable) flushInner() {
	r := p.inner
	r.Digest, r.Note = "", "worst: "+r.Output
	p.row(r, fmt.Sprintf("%d inner values", p.inners))
	p.inners = 0
}

func (p *verifyTable) row(r verify.Record, name string) {
	if !p.begun { // the writer keeps its errors for Flush
		_, _ = fmt.Fprintln(p.w, "CASE\tOUTPUT\tDTYPE\tERROR\tTOLERANCE\tDIGEST\tRESULT")
		p.begun = true
	}
	result := "ok"
	switch {
	case r.Failure != "":
		result = "FAILED: " + strings.ReplaceAll(r.Failure, "\n", "; ")
	case r.FirstTapOff != "":
		result = "OFF, first at " + r.FirstTapOff
	case !r.OK():
		result = "OFF"
	case r.Note != "":
		result = "ok (" + r.Note + ")"
	}
	size := "-"
	if r.Failure == "" {
		size = fmt.Sprintf("%.2g", r.Error)
	}
	short := r.Digest[:min(len(r.Digest), 16)]
	_, _ = fmt.Fprintf(p.w, "%s\t%s\t%s\t%s\t%g\t%s\t%s\n", r.Case, name, r.DType, size, r.Tolerance, short, result)
}

func (p *verifyTable) end() error {
	if p.inners > 0 {
		p.flushInner()
	}
	return p.w.Flush()
}

// atLeastOne returns a check that a command has one or more arguments.
func atLeastOne(name string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		return cmdutil.Args(1, name)(cmd, args[:min(len(args), 1)])
	}
}
