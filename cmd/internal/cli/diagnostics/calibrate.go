// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/kernels"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// calibrationView is a calibration and the path of its file.
type calibrationView struct {
	Path   string `json:"path"`
	ID     string `json:"id"`
	Cached bool   `json:"cached"` // it was there already
	*calibration.Calibration
	Kernels []kernelTrialView `json:"kernels,omitempty"`
}

type calibrateFlags struct{ quick, force, cluster, refresh bool }

func newCalibrate(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "calibrate",
		Short: "Measure this machine's speed for more accurate forecasts",
		Long: `Benchmarks this machine's CPU: matrix products, attention, element-wise operations and
fp8 dequantisation, for each compute type at five sizes. It then measures the RAM and
the disk. Each rate is a median, and its ± is half the range from the 10th to the 90th
percentile. This takes a minute or two and needs no cluster. The results are valid
only while the machine is idle. On each GPU, it also tries the fused kernels.

The result is saved in the data directory for this hardware, build, instruction set
and thread count. An agent with the same settings loads it. Otherwise the agent runs a
quick calibration when it starts. A saved result is printed without measuring again,
unless --force is given.

With --cluster, it shows the links between all pairs of nodes instead. With --refresh
it measures them again first. Busy nodes refuse that, and the exit code is then 1.`,
		Example: `# Calibrate this machine, including the disk that holds the models.
distorch calibrate --models ~/models

# Show the speed of the links between the nodes.
distorch calibrate --cluster`,
		Args: cmdutil.Args(0),
	}
	var f calibrateFlags
	flags := cmd.Flags()
	cmdutil.AddModelFlags(flags, "`folders` with model files; the disk of the largest file is measured (default: the disk of the data directory)")
	config.Flag(flags, "threads", "agent.threads", "`number` of compute threads (default: one per core)")
	config.Flag(flags, "cpu-isa", "agent.cpu_isa", "CPU instruction `set`: auto, avx512bf16, avx512, avx2 or generic")
	flags.BoolVar(&f.quick, "quick", false, "measure only two sizes and skip the RAM and the disk, as a starting agent does")
	flags.BoolVar(&f.force, "force", false, "measure even if a calibration is saved")
	flags.BoolVar(&f.cluster, "cluster", false, "show the links between the nodes instead")
	flags.BoolVar(&f.refresh, "refresh", false, "with --cluster: measure every link again, which takes about 2 s each")
	help.Advanced(flags, "threads", "cpu-isa")
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		switch {
		case f.refresh && !f.cluster:
			return cmdutil.UsageError(errors.New("--refresh is for --cluster; --force measures this machine again"))
		case f.cluster && (f.quick || f.force):
			return cmdutil.UsageError(errors.New("--quick and --force measure this machine and cannot be combined with --cluster"))
		case f.cluster:
			return calibrateLinks(env, cmd, f.refresh, *format)
		}
		cfg, log, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		v, err := calibrate(cmd.Context(), env, cfg, log, f)
		if err != nil {
			return err
		}
		trials, err := assemble.TryKernels(cmd.Context(), cfg, env.Version, f.force, log)
		if err != nil {
			return err
		}
		v.Kernels = kernelTrialViews(trials)
		return env.Print(*format, v, v.write)
	}
	return cmd
}

// calibrate returns the stored calibration, or measures and stores a new one.
func calibrate(ctx context.Context, env *cmdutil.Env, cfg *config.Config, log *slog.Logger, f calibrateFlags) (*calibrationView, error) {
	set, err := isa.Parse(cfg.Agent.CPUISA)
	if err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("agent.%w", err))
	}
	e, err := native.New(native.Config{ISA: set, Threads: cfg.Agent.Threads})
	if err != nil {
		return nil, err
	}
	devices, err := e.Devices(ctx)
	if err != nil {
		return nil, err
	}
	dir, id := assemble.Calibrations(cfg.DataDir), calibration.Of(devices[0], "native", env.Version)
	if !f.force {
		c, err := dir.Load(id)
		if err != nil {
			log.Warn("cannot load saved calibration, measuring again", "error", err)
		}
		if c != nil && (f.quick || c.Extent == calibration.Full) {
			return &calibrationView{dir.Path(id), c.ID(), true, c, nil}, nil
		}
	}
	m := calibrator{engine: e, device: devices[0], progress: output.NewProgress(env.Stderr)}
	defer m.progress.Done()
	c, err := m.run(ctx, id, cfg, f.quick)
	if err != nil {
		return nil, err
	}
	path, err := dir.Save(c)
	if err != nil {
		return nil, err
	}
	return &calibrationView{path, c.ID(), false, c, nil}, nil
}

// calibrator runs the calibration benchmarks on one device.
type calibrator struct {
	engine   engine.Engine
	device   engine.Device
	progress *output.Progress
}

func (m *calibrator) run(ctx context.Context, id calibration.Identity, cfg *config.Config, quick bool) (*calibration.Calibration, error) {
	rates, err := m.rates(ctx, quick)
	if err != nil || quick {
		return calibration.New(id, calibration.Quick, rates, time.Now()), err
	}
	c := calibration.New(id, calibration.Full, rates, time.Now())
	m.progress.Step("memory and disk", 0, 2, "")
	ram, err := measure.RAM(ctx, m.device.Threads)
	if err != nil {
		return nil, err
	}
	c.Memory = calibration.Memory{
		All:  calibration.Rate{PerSecond: ram.All, Uncertainty: ram.AllUncertainty},
		Copy: calibration.Rate{PerSecond: ram.Copy, Uncertainty: ram.CopyUncertainty},
	}
	m.progress.Step("memory and disk", 1, 2, "")
	if c.Disk, err = measureDisk(ctx, cfg); err != nil {
		return nil, err
	}
	m.progress.Step("memory and disk", 2, 2, "")
	return c, nil
}

// rates measures each dtype in one session.
func (m *calibrator) rates(ctx context.Context, quick bool) (all [][]measure.Rates, err error) {
	s, err := m.engine.Open(ctx, m.device.ID)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	for _, d := range m.device.DTypes {
		label, total, done := "measuring "+strings.ToLower(d.String()), int64(measure.Programs()), int64(0)
		var r []measure.Rates
		if quick {
			m.progress.Step(label, 0, 1, "")
			r, err = measure.Measure(ctx, s, d)
			total = 1
		} else {
			m.progress.Step(label, 0, total, "")
			r, err = measure.Curve(ctx, s, d, func() {
				done++
				m.progress.Step(label, done, total, "")
			})
		}
		if err != nil {
			return nil, err
		}
		m.progress.Step(label, total, total, "") // sizes that take too long are left out
		all = append(all, r)
	}
	return all, nil
}

// diskBytes is the number of bytes that the disk benchmark reads.
const diskBytes = 512 << 20

// measureDisk measures the read rate of the largest checkpoint, or else of a temporary file in the
// data directory.
func measureDisk(ctx context.Context, cfg *config.Config) (calibration.Disk, error) {
	found, err := catalog.Scan(assemble.Folders(cfg))
	if err != nil {
		return calibration.Disk{}, err
	}
	if largest := catalog.Largest(found.Entries); largest != nil {
		d, err := measure.File(ctx, largest.Path, diskBytes)
		return diskResult(filepath.Dir(largest.Path), d, err)
	}
	dir := string(assemble.Calibrations(cfg.DataDir))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return calibration.Disk{}, err
	}
	d, err := measure.Folder(ctx, dir)
	return diskResult(dir, d, err)
}

func diskResult(folder string, d measure.Disk, err error) (calibration.Disk, error) {
	if err != nil {
		return calibration.Disk{}, fmt.Errorf("measure the disk: %w", err)
	}
	if abs, err := filepath.Abs(folder); err == nil {
		folder = abs
	}
	return calibration.Disk{Folder: folder, Bytes: calibration.Rate{PerSecond: d.PerSecond, Uncertainty: d.Uncertainty}, Cold: d.Cold}, nil
}

func (v *calibrationView) write(w io.Writer) error {
	p := &cmdutil.Printer{W: w}
	id := v.Identity
	p.Line("%s: %d cores, %s; %s with %d threads of %s", cmp.Or(id.CPU, id.Platform), id.Cores, bytesize.Memory(id.MemoryBytes), id.Device, id.Threads, id.ISA)
	var rows [][]string
	for _, r := range v.Rates {
		rows = append(rows, []string{
			strings.ToLower(r.DType), fmt.Sprint(r.Tokens), output.Count(float64(r.Elements), ""),
			formatRate(r.Linear, "FLOP"), formatRate(r.Attention, "FLOP"), formatRate(r.Elementwise, "B"), formatRate(r.Expand, "B"), formatRate(r.Int8, "OP"),
		})
	}
	p.Table([]string{"DTYPE", "TOKENS", "ELEMENTS", "LINEAR", "ATTENTION", "ELEMENTWISE", "DEQUANT", "INT8"}, rows)
	if r := v.Rates[len(v.Rates)-1]; r.Dequantise.ByName() != nil {
		var rates []string
		for _, kind := range kernels.FormatKinds() {
			rates = append(rates, string(kind)+" "+output.Rate(r.Dequantise.Of(kind), "B"))
		}
		p.Line("dequantising to %s: %s", strings.ToLower(r.DType), strings.Join(rates, ", "))
	}
	if v.Extent == calibration.Full {
		p.Line("memory: %s read and written by %d threads, %s copied by one", formatRate(v.Memory.All, "B"), id.Threads, formatRate(v.Memory.Copy, "B"))
		how := "warm, from the system's file cache"
		if v.Disk.Cold {
			how = "cold"
		}
		p.Line("disk: %s, %s, in %s", formatRate(v.Disk.Bytes, "B"), how, v.Disk.Folder)
	}
	writeKernelTrials(p, v.Kernels)
	if worst := v.maxUncertainty(); worst > noiseThreshold {
		p.Line("repetitions differ by up to ±%.0f %%: another program is using this machine; `distorch calibrate --force` measures again", 100*worst)
	}
	if v.Cached {
		p.Line("measured %s, saved in %s", v.Measured.Local().Format(time.DateTime), v.Path)
		return p.Err
	}
	p.Line("calibration %s saved in %s", v.ID, v.Path)
	return p.Err
}

// noiseThreshold is the relative uncertainty above which the machine was probably busy.
const noiseThreshold = 0.25

// maxUncertainty returns the largest uncertainty of the linear and attention rates, which dominate
// a forecast.
func (v *calibrationView) maxUncertainty() float64 {
	worst := 0.0
	for _, r := range v.Rates {
		worst = max(worst, r.Linear.Uncertainty, r.Attention.Uncertainty)
	}
	return worst
}

// formatRate formats a rate with its uncertainty: "69.1 GFLOP/s ±2 %".
func formatRate(r calibration.Rate, unit string) string {
	return fmt.Sprintf("%s ±%.0f %%", output.Rate(r.PerSecond, unit), 100*r.Uncertainty)
}

// linkView is the measured link from one node to another.
type linkView struct {
	From      string  `json:"from"`
	FromID    string  `json:"from_id"`
	To        string  `json:"to"`
	ToID      string  `json:"to_id"`
	Bandwidth float64 `json:"bytes_per_second"` // 0: not measured
	RoundTrip float64 `json:"round_trip_seconds"`
	Error     string  `json:"error,omitempty"` // why it was not measured again
}

// calibrateLinks shows every ordered pair of nodes.
func calibrateLinks(env *cmdutil.Env, cmd *cobra.Command, refresh bool, format output.Format) error {
	o, err := env.Connect(cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	answer, err := cmdutil.Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	views := linkViews(answer.Nodes)
	failed := 0
	if refresh {
		if failed, err = refreshLinks(env, cmd, o, views); err != nil {
			return err
		}
	}
	err = env.Print(format, views, func(w io.Writer) error { return writeLinks(w, views) })
	if err == nil && failed > 0 {
		err = fmt.Errorf("%d of %d links could not be measured", failed, len(views))
	}
	return err
}

func linkViews(nodes []*pb.NodeStatus) []linkView {
	views := []linkView{}
	for _, from := range nodes {
		for _, to := range nodes {
			if from == to {
				continue
			}
			v := linkView{
				From: from.GetRecord().GetName(), FromID: from.GetRecord().GetId(), To: to.GetRecord().GetName(), ToID: to.GetRecord().GetId(),
			}
			for _, p := range from.GetLink().GetPeers() {
				if p.GetNode() == to.GetRecord().GetId() {
					v.set(p)
				}
			}
			views = append(views, v)
		}
	}
	slices.SortFunc(views, func(a, b linkView) int { return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To)) })
	return views
}

func (v *linkView) set(p *pb.PeerLink) {
	v.Bandwidth, v.RoundTrip = p.GetBytesPerSecond(), p.GetRoundTrip().AsDuration().Seconds()
}

// refreshLinks measures the links one at a time, because concurrent measurements would share
// bandwidth.
func refreshLinks(env *cmdutil.Env, cmd *cobra.Command, o *cmdutil.Client, views []linkView) (failed int, err error) {
	progress := output.NewProgress(env.Stderr)
	defer progress.Done()
	for i := range views {
		v := &views[i]
		progress.Step("measuring links", int64(i), int64(len(views)), v.From+" to "+v.To)
		p, err := cmdutil.Call(cmd.Context(), o, "", o.Control.MeasureLink, &pb.MeasureLinkRequest{Node: v.From, Peer: v.To})
		if cmd.Context().Err() != nil {
			return failed, err
		}
		if err != nil {
			v.Error = err.Error()
			failed++
			continue
		}
		v.set(p)
	}
	progress.Step("measuring links", int64(len(views)), int64(len(views)), "")
	return failed, nil
}

func writeLinks(w io.Writer, views []linkView) error {
	var rows [][]string
	for _, v := range views {
		trip := ""
		if v.Bandwidth > 0 {
			trip = output.Seconds(v.RoundTrip)
		}
		rows = append(rows, []string{v.From, v.To, output.Rate(v.Bandwidth, "B"), trip, v.Error})
	}
	return output.WriteTable(w, []string{"FROM", "TO", "RATE", "ROUND TRIP", "NOT MEASURED"}, rows)
}
