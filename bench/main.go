// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command bench measures distorch and prints its figures. Run it in the root of the repository.
//
//	bench [SUITE] [FLAGS]
//
// The table in suites.go lists the suites and their sections. Each subject is a package below bench/internal.
//
// A ratio is the median over rounds in which both sides alternate. The details after it are the medians of the
// two sides. A missed target is only marked, because it depends on the machine. A side that cannot run, or a
// wrong output, is an error.
package main

import (
	"cmp"
	"context"
	"embed"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"syscall"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/bench/internal/figures"
	"github.com/distorch/distorch/bench/internal/harness"
)

// scripts are embedded, so that a machine with a GPU needs only the binary.
//
//go:embed python/*.py
var scripts embed.FS

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	o, suites := &harness.Options{Scripts: scripts}, listSuites()
	flags.IntVar(&o.Rounds, "rounds", 9, "`rounds` of each comparison")
	flags.IntVar(&o.Threads, "threads", 2, "`threads` of each side")
	flags.StringVar(&o.Python, "python", filepath.FromSlash(".cache/venv/bin/python"), "Python `program` that has torch and numpy (make bench-venv)")
	flags.StringVar(&o.Binary, "distorch", filepath.FromSlash("bin/distorch"), "distorch `program` (make build)")
	flags.StringVar(&o.Dir, "dir", os.TempDir(), "`folder` for checkpoints while they are needed")
	only := flags.String("only", "", "run the sections that this `regexp` matches: "+suites[0].joinSectionNames())
	flags.StringVar(&o.Device, "device", "", "gpu: `device`, the first GPU otherwise")
	parts := flags.String("parts", "", "run the parts that this `regexp` matches: of gpu resident, streamed, rivals, shared, codec, kernel-ROLE; of household a row's name; of evening a scene, or a model of its section equal")
	flags.StringVar(&o.ComfyUI, "comfyui", "", "gpu, household, evening: `folder` of the ComfyUI to compare with; -python must be its Python")
	flags.StringVar(&o.Images, "images", "", "quality: glob `pattern` of the images for the published transformers, instead of four from the repository")
	flags.StringVar(&o.Logs, "logs", "", "evening: `folder` in which to keep the logs")
	flags.StringVar(&o.Packs, "packs", "", "evening: `folder` whose subfolders are installed as node packs in the sections of scripts, and in unchanged-*, queue-*, route-* and single-*; -python must have their requirements")
	flags.StringVar(&o.Script, "script", "", "evening: `file` that the sections script-* play, or trace-N for a random script with the seed N")
	flags.IntVar(&o.PCs, "pcs", 0, "evening: measure only this `number` of PCs, 1 or 2, instead of comparing both")
	flags.IntVar(&o.Ring, "ring", 3, "gpu: `slots` of the ring")
	flags.BoolVar(&o.Page, "page", false, "record the figures of complete sections with 9 or more rounds in "+figures.DataFile)
	flags.BoolVar(&o.Small, "small", false, "gpu: a small model, to try the program itself; evening: four steps and no baselines, to try a script")
	selected, named := suites[0], suites[1:]
	for _, s := range named {
		if len(args) > 0 && args[0] == s.name {
			selected, args = s, args[1:]
			break
		}
	}
	if err := flags.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			return nil
		}
		return err
	}
	if flags.NArg() > 0 {
		return fmt.Errorf("there is no bench %q; there are %s, and without a name all others", flags.Arg(0), joinSuiteNames(named))
	}
	var err error
	if o.Only, err = regexp.Compile(*only); err != nil {
		return fmt.Errorf("-only: %w", err)
	}
	if o.Parts, err = regexp.Compile(*parts); err != nil {
		return fmt.Errorf("-parts: %w", err)
	}
	if o.Rounds < 1 || o.Threads < 1 {
		return fmt.Errorf("-rounds %d -threads %d: both must be 1 or more", o.Rounds, o.Threads)
	}
	dir, err := os.MkdirTemp(o.Dir, "distorch-bench-")
	if err != nil {
		return fmt.Errorf("folder for checkpoints (-dir): %w", err)
	}
	defer os.RemoveAll(dir)
	o.Dir = dir
	return runSuite(ctx, o, selected)
}

// runSuite continues after a failed section, and returns all errors at the end.
func runSuite(ctx context.Context, o *harness.Options, selected suite) error {
	defer o.RunCleanups()
	r := harness.NewReport(os.Stdout)
	commit := figures.FindCommit(ctx, ".")
	var failed []error
	for _, s := range selected.sections {
		if !o.Only.MatchString(s.Name) {
			continue
		}
		r.Rows = nil
		r.Heading(s.Title)
		if err := s.Run(ctx, o, r); err != nil {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			err = fmt.Errorf("%s: %w", s.Name, err)
			r.Note("failed: %v", err)
			failed = append(failed, err)
		} else if o.Page && o.Rounds >= 9 && o.Parts.String() == "" && !o.Small && o.PCs == 0 && o.Script == "" && len(r.Rows) > 0 {
			hardware := cmp.Or(r.GPU, describeCPU()) + describeTorch(ctx, o.Python)
			if o.Packs != "" {
				hardware += ", with node packs"
			}
			measured := figures.Run{Command: selected.command(s.Name), Hardware: hardware, Commit: commit, Rows: r.Rows}
			failed = append(failed, figures.Record(".", measured))
		}
	}
	return errors.Join(failed...)
}

// describeTorch returns a clause with the version of python's PyTorch, or "" if it has none.
func describeTorch(ctx context.Context, python string) string {
	version, err := exec.CommandContext(ctx, python, "-c", "from importlib.metadata import version; print(end=version('torch'))").Output()
	if err != nil {
		return ""
	}
	return ", PyTorch " + string(version)
}

func describeCPU() string {
	return fmt.Sprintf("%s, %d CPUs, %s", cmp.Or(device.CPUModel(), runtime.GOARCH), runtime.NumCPU(), harness.BestISA())
}
