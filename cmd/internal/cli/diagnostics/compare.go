// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/quality"
	byposition "github.com/distorch/distorch/model/source"
)

// errBeyondTolerance means that a comparison exceeded --tolerance.
var errBeyondTolerance = errors.New("beyond the tolerance")

type compareFlags struct {
	tensors   []string
	tolerance *float64 // nil: none was given
}

func newCompare(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "compare A B",
		Short: "Measure the difference between two images, latents or tensor files",
		Long: `Compares two safetensors files, two images (PNG or JPEG), or two folders of such files
as "distorch run --save-steps" writes them. It prints the largest error, relative L2,
PSNR and SSIM, and whether the data is bit-identical. B is the reference: the relative
L2 is the norm of A-B divided by the norm of B. It needs no cluster. If this
machine operates one, the measurements also appear in its dashboard.

For images, it also estimates whether the difference is visible. To render a prompt
exactly and with a faster method, and compare the two, use "distorch run --compare".

Tensors and files are paired by name. For two latents, it compares the tensor "latent"
if both have it, and otherwise "latent_tensor". Different data types are reported and
compared by value.

With --tolerance, the exit code is 1 if a relative L2 exceeds it, if a value is NaN or
infinite on only one side, or if a tensor or file is missing on one side. The exit
code is 2 if the files cannot be compared, for example because their shapes differ.`,
		Example: `# Compare two images.
distorch compare new.png old.png

# Fail unless two latents are bit-identical.
distorch compare a.latent b.latent --tolerance 0`,
		Args: cmdutil.Args(2, "A", "B"),
	}
	var f compareFlags
	tolerance := cmd.Flags().Float64("tolerance", 0, "exit with code 1 if a relative L2 exceeds this `limit`; 0 requires bit-identical data")
	cmd.Flags().StringArrayVar(&f.tensors, "tensor", nil, "compare only the tensor with this `name`; repeat the flag for several")
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if cmd.Flags().Changed("tolerance") {
			if !(*tolerance >= 0) || math.IsInf(*tolerance, 0) {
				return cmdutil.UsageError(fmt.Errorf("--tolerance %g: want 0 or more", *tolerance))
			}
			f.tolerance = tolerance
		}
		v, err := compareSides(cmd.Context(), args[0], args[1], f)
		if err != nil {
			if cmdutil.IsInterrupt(err) {
				return err
			}
			return cmdutil.UsageError(err)
		}
		if err := v.print(env.Stdout, *format); err != nil {
			return err
		}
		env.OfferQuality(cmd, v.measurement())
		return v.toleranceError()
	}
	return cmd
}

// compareSides compares two files, or the files of two folders.
func compareSides(ctx context.Context, a, b string, f compareFlags) (*compareView, error) {
	v := &compareView{A: a, B: b, Tensors: []comparedView{}, OnlyA: []string{}, OnlyB: []string{}, Notes: []string{}, Tolerance: f.tolerance}
	folders := 0
	for _, path := range []string{a, b} {
		info, err := os.Stat(path)
		if err != nil {
			return nil, err
		}
		if info.IsDir() {
			folders++
		}
	}
	switch folders {
	case 1:
		return nil, fmt.Errorf("cannot compare %s with %s: give two files or two folders", a, b)
	case 0:
		if err := v.addFiles(ctx, "", a, b, f); err != nil {
			return nil, err
		}
		v.conclude()
		return v, nil
	}
	namesA, err := filesIn(a)
	if err != nil {
		return nil, err
	}
	namesB, err := filesIn(b)
	if err != nil {
		return nil, err
	}
	both, onlyA, onlyB := compare.Names(namesA, namesB)
	if len(both) == 0 {
		return nil, fmt.Errorf("%s and %s have no file of the same name", a, b)
	}
	v.OnlyA, v.OnlyB = append(v.OnlyA, onlyA...), append(v.OnlyB, onlyB...)
	for _, name := range both {
		if err := v.addFiles(ctx, name, filepath.Join(a, name), filepath.Join(b, name), f); err != nil {
			return nil, err
		}
	}
	v.conclude()
	return v, nil
}

// filesIn returns the names of a folder's regular files, without hidden ones.
func filesIn(folder string) ([]string, error) {
	entries, err := os.ReadDir(folder)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, e := range entries {
		info, err := os.Stat(filepath.Join(folder, e.Name())) // a link's file
		if errors.Is(err, fs.ErrNotExist) || strings.HasPrefix(e.Name(), ".") {
			continue
		}
		if err != nil {
			return nil, err
		}
		if info.Mode().IsRegular() {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

// addFiles compares two files and adds the results. Name is their path within the compared folders,
// or empty.
func (v *compareView) addFiles(ctx context.Context, name, pathA, pathB string, f compareFlags) error {
	a, closeA, err := openSide(ctx, pathA)
	if err != nil {
		return err
	}
	defer closeA()
	b, closeB, err := openSide(ctx, pathB)
	if err != nil {
		return err
	}
	defer closeB()
	m, err := compare.Match(a, b, f.tensors)
	if err != nil {
		return fmt.Errorf("compare A %s with B %s: %w", pathA, pathB, err)
	}
	within := func(tensor string) string {
		if name == "" {
			return tensor
		}
		return name + ": " + tensor
	}
	v.Notes = append(v.Notes, cmdutil.Map(m.Notes, within)...)
	v.OnlyA = append(v.OnlyA, cmdutil.Map(m.OnlyA, within)...)
	v.OnlyB = append(v.OnlyB, cmdutil.Map(m.OnlyB, within)...)
	for _, p := range m.Pairs {
		r, err := compare.Tensors(p.A, p.B)
		if err != nil {
			return fmt.Errorf("compare A %s with B %s: %w", pathA, pathB, err)
		}
		view := newComparedView(name, p, r)
		if a.Image != nil {
			region, err := quality.WorstRegionPSNR(p)
			if err != nil {
				return err
			}
			view.RegionPSNR = &region
		}
		v.Tensors = append(v.Tensors, view)
	}
	return nil
}

// openSide opens a file whose reading ends with ctx.
func openSide(ctx context.Context, path string) (*compare.File, func(), error) {
	src, err := byposition.Open(path)
	if err != nil {
		return nil, nil, err
	}
	end := func() { _ = src.Close() } // was only read
	f, err := compare.Open(interruptible{ctx, src})
	if err != nil {
		end()
		return nil, nil, fmt.Errorf("%s: %w", path, err)
	}
	return f, end, nil
}

// interruptible is a source whose reads fail once ctx has ended.
type interruptible struct {
	ctx context.Context
	byposition.Source
}

func (s interruptible) ReadAt(dst []byte, at int64) (int, error) {
	if s.ctx.Err() != nil {
		return 0, context.Cause(s.ctx)
	}
	return s.Source.ReadAt(dst, at)
}

// toleranceError returns an error if the comparison exceeds the tolerance.
func (v *compareView) toleranceError() error {
	if v.Within == nil || *v.Within {
		return nil
	}
	if n := len(v.OnlyA) + len(v.OnlyB); n > 0 {
		return fmt.Errorf("%w %g: %d tensors or files are on only one side", errBeyondTolerance, *v.Tolerance, n)
	}
	worst, far := v.Tensors[0], 0
	for _, t := range v.Tensors {
		if t.Within(*v.Tolerance) {
			continue
		}
		if far++; far == 1 || t.NonFiniteMismatches > worst.NonFiniteMismatches || t.NonFiniteMismatches == worst.NonFiniteMismatches && t.Relative > worst.Relative {
			worst = t
		}
	}
	what := fmt.Sprintf("a relative L2 of %s", cmdutil.FormatDeviation(worst.Relative))
	switch {
	case worst.NonFiniteMismatches > 0:
		what = fmt.Sprintf("%d values that are NaN or infinite on only one side", worst.NonFiniteMismatches)
	case *v.Tolerance == 0:
		what = fmt.Sprintf("%d of %d values differ, relative L2 %s", worst.Differing, worst.Values, cmdutil.FormatDeviation(worst.Relative))
	}
	return fmt.Errorf("%w %g: %s: %s", errBeyondTolerance, *v.Tolerance, output.Clean(worst.label()), what)
}

type compareView struct {
	A         string         `json:"a"`
	B         string         `json:"b"`
	EqualBits bool           `json:"equal_bits"` // of all
	Tensors   []comparedView `json:"tensors"`
	OnlyA     []string       `json:"only_a"`
	OnlyB     []string       `json:"only_b"`
	// FirstDiffering names the first tensor that differs, if there are several.
	// FirstDifferingStep is set if that name contains a step number.
	FirstDiffering     string   `json:"first_differing,omitempty"`
	FirstDifferingStep *int     `json:"first_differing_step,omitempty"`
	Notes              []string `json:"notes"`
	Tolerance          *float64 `json:"tolerance,omitempty"`
	Within             *bool    `json:"within,omitempty"`

	Visibility     quality.Visibility `json:"visibility,omitempty"` // of the worst image
	visibilityText string
}

type comparedView struct {
	File   string  `json:"file,omitempty"` // within the folders
	Tensor string  `json:"tensor"`
	Shape  []int64 `json:"shape"`
	DTypeA string  `json:"dtype_a"`
	DTypeB string  `json:"dtype_b"`
	compare.Result
	RegionPSNR *compare.Float `json:"worst_region_psnr_db,omitempty"` // nil unless the sides are images
}

func newComparedView(file string, p compare.Pair, r compare.Result) comparedView {
	return comparedView{file, p.A.Name, append([]int64{}, p.A.Shape...), p.A.DType.String(), p.B.DType.String(), r, nil}
}

// label returns the file name, or else the tensor name.
func (t comparedView) label() string {
	if t.File != "" {
		return t.File
	}
	return t.Tensor
}

// measurement returns the results for the dashboard. It names the sides without their full paths.
func (v *compareView) measurement() *quality.Measurement {
	m := &quality.Measurement{
		Source: quality.SourceCompare, Subject: filepath.Base(v.A), Reference: filepath.Base(v.B),
		Tolerance: v.Tolerance, Unmatched: len(v.OnlyA) + len(v.OnlyB),
	}
	if m.Subject == m.Reference {
		m.Subject, m.Reference = filepath.Join(filepath.Base(filepath.Dir(v.A)), m.Subject), filepath.Join(filepath.Base(filepath.Dir(v.B)), m.Reference)
	}
	for _, t := range v.Tensors {
		var step *int
		if n, ok := compare.Step(t.label()); ok {
			step = &n
		}
		if t.RegionPSNR != nil {
			m.AddImage(cmp.Or(t.File, m.Subject), step, t.Result, *t.RegionPSNR)
		} else {
			m.Add(t.label(), step, t.Result)
		}
	}
	return m
}

// conclude computes the summary fields from the results.
func (v *compareView) conclude() {
	v.EqualBits = len(v.OnlyA)+len(v.OnlyB) == 0
	within := v.EqualBits
	v.Visibility, v.visibilityText = v.measurement().Visibility()
	for _, t := range v.Tensors {
		v.EqualBits = v.EqualBits && t.EqualBits
		within = within && (v.Tolerance == nil || t.Result.Within(*v.Tolerance))
	}
	if v.Tolerance != nil {
		v.Within = &within
	}
	first := slices.IndexFunc(v.Tensors, func(t comparedView) bool { return t.Differing > 0 })
	if first < 0 || len(v.Tensors) < 2 {
		return
	}
	v.FirstDiffering = v.Tensors[first].label()
	if step, ok := compare.Step(v.FirstDiffering); ok {
		v.FirstDifferingStep = &step
	}
}

func (v *compareView) print(w io.Writer, f output.Format) error {
	if f != output.Table {
		return output.Write(w, f, v)
	}
	p := &cmdutil.Printer{W: w}
	folders := slices.ContainsFunc(v.Tensors, func(t comparedView) bool { return t.File != "" })
	header := []string{"TENSOR", "SHAPE", "DTYPE", "VALUES", "DIFFERING", "MAX ERROR", "RELATIVE L2", "PSNR", "SSIM", "BITS"}
	if folders {
		header = append([]string{"FILE"}, header...)
	}
	rows := [][]string{}
	for _, t := range v.Tensors {
		row := t.row()
		if folders {
			row = append([]string{t.File}, row...)
		}
		rows = append(rows, row)
	}
	p.Table(header, rows)
	for _, n := range append(v.ssimNotes(), v.Notes...) {
		p.Line("%s", n)
	}
	v.writeNonFinite(p)
	writeNames(p, "only in A", v.OnlyA)
	writeNames(p, "only in B", v.OnlyB)
	p.Line("%s", v.verdict())
	if v.Visibility != "" && !v.EqualBits {
		p.Line("the difference is %s", v.visibilityText)
	}
	if v.Within != nil && *v.Within {
		p.Line("within the tolerance of %g", *v.Tolerance)
	}
	return p.Err
}

func (t comparedView) row() []string {
	dtype, bits := t.DTypeA, "equal"
	if t.DTypeA != t.DTypeB {
		dtype += ", " + t.DTypeB
	}
	if !t.EqualBits {
		bits = "differ"
	}
	ssim, psnr := "", ""
	if t.NoSSIM == "" {
		ssim = fmt.Sprintf("%.6f", float64(t.SSIM))
	}
	switch psnrValue := float64(t.PSNR); {
	case math.IsInf(psnrValue, 1):
		psnr = "inf"
	case !math.IsNaN(psnrValue):
		psnr = fmt.Sprintf("%.2f dB", psnrValue)
	}
	shape := strings.ReplaceAll(fmt.Sprint(t.Shape), " ", ",")
	return []string{t.Tensor, shape, dtype, fmt.Sprint(t.Values), fmt.Sprint(t.Differing), t.maxError(), cmdutil.FormatDeviation(t.Relative), psnr, ssim, bits}
}

// maxError formats the largest error, with its index unless the tensor is a scalar.
func (t comparedView) maxError() string {
	if len(t.MaxAt) == 0 || t.Values == 1 {
		return cmdutil.FormatDeviation(t.MaxError)
	}
	return fmt.Sprintf("%s at %s", cmdutil.FormatDeviation(t.MaxError), strings.ReplaceAll(fmt.Sprint(t.MaxAt), " ", ","))
}

// ssimNotes explains why images or latents have no SSIM.
func (v *compareView) ssimNotes() (out []string) {
	for _, t := range v.Tensors {
		if t.NoSSIM == "" || t.NoSSIM == compare.NoPlanes {
			continue
		}
		if line := "no SSIM: " + t.NoSSIM; !slices.Contains(out, line) {
			out = append(out, line)
		}
	}
	return out
}

// writeNonFinite prints the numbers of NaN and infinite values.
func (v *compareView) writeNonFinite(p *cmdutil.Printer) {
	for _, t := range v.Tensors {
		if t.Result.A == (compare.NonFinite{}) && t.Result.B == (compare.NonFinite{}) {
			continue
		}
		p.Line("%s: not finite: %s in A, %s in B, %d of them on only one side; the errors cover the other values", t.label(), formatNonFinite(t.Result.A), formatNonFinite(t.Result.B), t.NonFiniteMismatches)
	}
}

func formatNonFinite(o compare.NonFinite) string {
	return fmt.Sprintf("%d NaN and %d infinite", o.NaN, o.Inf)
}

// writeNames prints a list of at most 20 names.
func writeNames(p *cmdutil.Printer, what string, names []string) {
	const most = 20
	if len(names) == 0 {
		return
	}
	more := ""
	if n := len(names) - most; n > 0 {
		names, more = names[:most], fmt.Sprintf(" and %d more", n)
	}
	p.Line("%s: %s%s", what, strings.Join(names, ", "), more)
}

// verdict summarises the comparison in one sentence.
func (v *compareView) verdict() string {
	differing := 0
	for _, t := range v.Tensors {
		if t.Differing > 0 {
			differing++
		}
	}
	switch {
	case v.EqualBits:
		return "identical"
	case differing == 0 && len(v.OnlyA)+len(v.OnlyB) > 0:
		return "the tensors that both sides have are equal"
	case differing == 0:
		return "equal values, of different dtypes"
	case v.FirstDifferingStep != nil:
		return fmt.Sprintf("first differing step: %d (%s); %d of %d differ", *v.FirstDifferingStep, v.FirstDiffering, differing, len(v.Tensors))
	case v.FirstDiffering != "":
		return fmt.Sprintf("first to differ: %s; %d of %d differ", v.FirstDiffering, differing, len(v.Tensors))
	}
	return fmt.Sprintf("%d of %d values differ", v.Tensors[0].Differing, v.Tensors[0].Values)
}
