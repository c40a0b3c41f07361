// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/home"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// specFlags are the flags that plan and deploy share.
type specFlags struct {
	model, with, workload, dtype                           string
	pins, excludes                                         []string
	loras                                                  []string
	loraMode                                               string
	allocation, compat, virtualVRAM, fit, reserve, storage string
	compute, split, kv                                     string
}

func (f *specFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.model, "model", "", "checkpoint: its name, its id, or a file that a node holds too")
	flags.StringVar(&f.with, "with", "", "second checkpoint of a pair, such as WAN 2.2's for low noise levels beside --model's for high ones")
	flags.StringVar(&f.workload, "workload", "1024x1024", workloadHelp)
	flags.StringVar(&f.dtype, "dtype", "", "compute dtype, f32 or bf16 (default: the model's own)")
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

// spec is what the flags ask for, with the model as it was written.
func (f *specFlags) spec(name string) (*pb.DeploymentSpec, error) {
	if f.model == "" {
		return nil, usage(errors.New("--model is missing: name a checkpoint of `distorch models`"))
	}
	load, err := workload(f.workload)
	if err != nil {
		return nil, err
	}
	if f.dtype != "" {
		if _, err := parseCompute(f.dtype); err != nil {
			return nil, usage(err)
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
		Name: name, Model: f.model, Workload: load, Dtype: strings.ToLower(f.dtype), Pins: pins, Excludes: f.excludes,
		Loras: loras, Allocation: f.allocation, Compat: f.compat, Fit: f.fit, Storage: f.storage, Compute: strings.ToLower(f.compute),
		With: f.with, Split: splitOf(f.split), Kv: strings.ToLower(f.kv),
	}
	if err := f.modes(); err != nil {
		return nil, err
	}
	if err := chosen("fit", f.fit); f.fit != "" && err != nil {
		return nil, usage(err)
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
func (f *specFlags) reserved() (placement.Bytes, error) {
	if f.reserve == "" {
		return 0, nil
	}
	n, err := cluster.ParseSize(f.reserve)
	if err != nil {
		return 0, usage(fmt.Errorf("--reserve: %w", err))
	}
	return n, nil
}

// parsePins reads pins in pipeline order; a count begins where the pin before
// it ends.
func parsePins(texts []string) ([]*pb.Pin, error) {
	parsed, err := placement.ParsePins(strings.Join(texts, ","))
	if err != nil {
		return nil, usage(err)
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

// partOfID is the beginning of an id as tables show it.
var partOfID = regexp.MustCompile(`^[0-9a-f]{6,63}$`)

// resolveModel turns a file on this machine or the beginning of an id into an
// id. Everything else the coordinator resolves.
func resolveModel(cmd *cobra.Command, o *operator, ref string) (string, error) {
	ref = home.Expand(ref)
	if info, err := os.Stat(ref); err == nil && info.Mode().IsRegular() {
		f, err := openCheckpoint(ref)
		if err != nil {
			return "", err
		}
		defer f.Close()
		if _, err := recognise(f); err != nil {
			return "", fmt.Errorf("%s: %w", ref, err)
		}
		id, err := f.QuickID()
		if err != nil {
			return "", fmt.Errorf("%s: %w", ref, err)
		}
		return id, heldSomewhere(cmd, o, ref, id)
	}
	if !partOfID.MatchString(ref) {
		return naming.Printable(ref), tellTaken(cmd, o, naming.Printable(ref))
	}
	answer, err := ask(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return "", err
	}
	var found []string
	for _, m := range answer.Models {
		if strings.HasPrefix(m.GetRecord().GetId(), ref) {
			found = append(found, m.Record.Id)
		}
	}
	switch len(found) {
	case 0:
		return ref, nil
	case 1:
		return found[0], nil
	}
	return "", usage(fmt.Errorf("model %s: the ids of %d checkpoints begin so; give more of it", ref, len(found)))
}

// tellTaken says of a path where no file lies, neither here nor on a node, that it
// counts as the file's name.
func tellTaken(cmd *cobra.Command, o *operator, ref string) error {
	if !filepath.IsAbs(ref) && !strings.HasPrefix(ref, "./") && !strings.HasPrefix(ref, "../") {
		return nil
	}
	answer, err := ask(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return err
	}
	for _, m := range answer.Models {
		for _, c := range m.GetCopies() {
			if c.GetPath() == ref || slices.Contains(c.GetPaths(), ref) {
				return nil
			}
		}
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "no file %s here or on a node: %s is looked for by its name\n", output.Clean(ref), output.Clean(naming.Base(ref)))
	return nil
}

// heldSomewhere fails for a file of this machine that no node has.
func heldSomewhere(cmd *cobra.Command, o *operator, path, id string) error {
	for _, look := range []bool{false, true} { // a copy may have come a moment ago
		answer, err := ask(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{Look: look})
		if err != nil {
			return err
		}
		for _, m := range answer.Models {
			if m.GetRecord().GetId() == id {
				return nil
			}
		}
	}
	return notFound(fmt.Errorf("no node holds %s (id %s); copy it into a folder that --models names on a node", path, id[:shortID]))
}

func newPlan(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "plan [NAME | --model MODEL]",
		Short: "Show how a model would be placed and how fast it would be, and change nothing",
		Long: `The output begins with a verdict: whether more machines speed up one image or a
queue, and the time of a step and of an image for the model's usual request.
The best plan of each kind and the chosen plan follow.

With --cluster no coordinator and no network are needed: a cluster file and a
checkpoint's header, or the name of a published model, are enough. Without it,
the plan is for the live cluster. A prefix of several names, such as wan2.2,
lists those models in each format. The NAME of a deployment shows how it would
be placed now.`,
		Example: `  distorch plan --model qwen-image-edit --cluster home.yaml --steps 8
  distorch plan --model wan2.2-14b --what-if 'add node new: rtx5070ti,ram=32GB'`,
		Args: arguments(0, "NAME"),
	}
	var f specFlags
	f.add(cmd)
	var more planFlags
	more.add(cmd)
	operatorFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 {
			return a.planDeployment(cmd, args[0], &more)
		}
		spec, err := f.planSpec(cmd, &more)
		if err != nil {
			return err
		}
		if models := family(f.model); len(models) > 0 {
			if done, err := a.formats(cmd, spec, &more, models); done {
				return err
			}
		}
		if more.cluster != "" {
			return a.offlinePlan(cmd, &more, spec)
		}
		err = a.livePlan(cmd, &more, spec)
		if exitCode(err) == exitNotFound {
			return a.unheldPlan(cmd, spec, &more, err)
		}
		return err
	}
	return cmd
}

// planSpec returns the deployment that the flags of plan describe. A cluster file may also be planned in f16.
func (f specFlags) planSpec(cmd *cobra.Command, more *planFlags) (*pb.DeploymentSpec, error) {
	var dtype placement.DType
	if more.cluster != "" {
		if f.model == "" {
			return nil, usage(fmt.Errorf("--model is missing: name a checkpoint file, or one of %s", output.Or(blocktable.Names())))
		}
		var err error
		if dtype, err = computeDType(f.dtype); err != nil {
			return nil, usage(err)
		}
		f.dtype = ""
	}
	spec, err := f.spec("")
	if err != nil {
		return nil, err
	}
	spec.Dtype = cmp.Or(string(dtype), spec.Dtype)
	return spec, more.applyTo(cmd, spec)
}

// searchTimeout is the minimum timeout for a question that takes many searches, which is slow on dozens of nodes.
const searchTimeout = 3 * time.Minute

// livePlan prints the coordinator's answer.
func (a *app) livePlan(cmd *cobra.Command, f *planFlags, asked *pb.DeploymentSpec) error {
	o, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer o.close()
	spec := proto.CloneOf(asked)
	if err := resolveModels(cmd, o, spec); err != nil {
		return err
	}
	if err := resolveLoRAs(cmd, o, spec.Loras); err != nil {
		return err
	}
	answer, err := f.ask(cmd, o, spec)
	if err != nil {
		return err
	}
	if f.needsOptions(cmd) && !answer.OptionsApplied || f.needsExplanation(cmd) && !answer.Explained {
		return a.offlinePlan(cmd, f, asked)
	}
	return a.writeAnswers(cmd, o, f, spec, answer)
}

// planDeployment prints how a deployment would be placed now.
func (a *app) planDeployment(cmd *cobra.Command, name string, f *planFlags) error {
	others := given(cmd, &specFlags{})
	if f.cluster != "" {
		others = append(others, "--cluster")
	}
	if len(others) > 0 {
		return usage(fmt.Errorf("plan %s is for the deployment as it was asked for: leave %s out, or give --model instead of the name", name, strings.Join(others, " and ")))
	}
	o, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer o.close()
	spec, err := former(cmd.Context(), o, &pb.DeploymentSpec{Name: name})
	if err != nil {
		return err
	}
	if err := f.applyTo(cmd, spec); err != nil {
		return err
	}
	answer, err := f.ask(cmd, o, spec)
	if err != nil {
		return err
	}
	if f.needsOptions(cmd) && !answer.OptionsApplied {
		return a.offlinePlan(cmd, f, spec)
	}
	return a.writeAnswers(cmd, o, f, spec, answer)
}

// ask sends the question to the coordinator.
func (f *planFlags) ask(cmd *cobra.Command, o *operator, spec *pb.DeploymentSpec) (*pb.PlanResponse, error) {
	req, err := f.request(cmd, spec)
	if err != nil {
		return nil, err
	}
	if f.explain || len(f.changes) > 0 {
		o.timeout = max(o.timeout, searchTimeout)
	}
	return ask(cmd.Context(), o, "", o.Control.Plan, req)
}

// writeAnswers prints a coordinator's plan, and in a table also that of the second model of a pair.
func (a *app) writeAnswers(cmd *cobra.Command, o *operator, f *planFlags, spec *pb.DeploymentSpec, answer *pb.PlanResponse) error {
	if err := possible(answer, spec); err != nil {
		for _, rows := range [][]byte{answer.GetWhatIf(), answer.GetSecond().GetWhatIf()} {
			if r, invalid := planner.ParseReport(rows); invalid == nil {
				return errors.Join(a.writeReport(f, r, false, nil), err)
			}
		}
		return err
	}
	if !answer.OptionsApplied || cmd.Flags().Changed("workload") { // otherwise the verdict states the request
		tellUsual(cmd.ErrOrStderr(), spec.GetWorkload().GetDims(), withoutReferences(answer.Plan.GetWorkload().GetDims()))
	}
	names, err := nodeNames(cmd, o)
	if err != nil {
		return err
	}
	if err := a.writeAnswer(f, answer, names); err != nil || answer.Second == nil || !f.isTable() {
		return err
	}
	return a.writeAnswer(f, answer.Second, names)
}

// withoutReferences returns a workload without the sizes of its reference images.
func withoutReferences(words map[string]int64) map[string]int64 {
	out := maps.Clone(words)
	maps.DeleteFunc(out, func(word string, _ int64) bool {
		return strings.HasSuffix(word, "_width") || strings.HasSuffix(word, "_height")
	})
	return out
}

// writeAnswer prints a coordinator's plan in the same form as a plan for a cluster file.
func (a *app) writeAnswer(f *planFlags, answer *pb.PlanResponse, names map[string]string) error {
	v := newPlanView(answer.Plan, names)
	if len(answer.Report) == 0 || f.isTable() && !answer.Explained { // an older coordinator
		if f.isTable() {
			return v.write(a.stdout)
		}
		return output.Write(a.stdout, output.Format(f.format), v)
	}
	r, err := planner.ParseReport(answer.Report)
	if err != nil {
		return err
	}
	if r.Plan == nil {
		return errors.New("the coordinator's answer has no plan; install the same distorch on both machines")
	}
	r.Chart, r.Plan.Workload = answer.Chart, showWorkload(v.Workload)
	for _, l := range v.LoRAs {
		r.Plan.LoRAs = append(r.Plan.LoRAs, report.LoRA(l))
	}
	return a.writeReport(f, r, true, v.writeBeside)
}

// resolveModels is resolveModel for both models of a pair.
func resolveModels(cmd *cobra.Command, o *operator, spec *pb.DeploymentSpec) (err error) {
	if spec.Model, err = resolveModel(cmd, o, spec.Model); err != nil || spec.With == "" {
		return err
	}
	spec.With, err = resolveModel(cmd, o, spec.With)
	return err
}

// possible is the error of a proposal that cannot be carried out.
func possible(p *pb.PlanResponse, spec *pb.DeploymentSpec) error {
	if err := errors.Join(fits(p.Plan), heeds(p.Plan, spec)); err != nil || spec.With == "" {
		return err
	}
	if p.Second == nil {
		return infeasible(errors.New("the coordinator does not know --with; install a newer distorch on it, or deploy both models by themselves"))
	}
	if err := fits(p.Second.Plan); err != nil {
		return fmt.Errorf("the second model, %s, beside the first: %w", p.Second.Plan.GetModelName(), err)
	}
	return nil
}

// heeds is the error of a plan by a coordinator that passed --compute or --kv over,
// as those of earlier releases do.
func heeds(p *pb.Plan, spec *pb.DeploymentSpec) error {
	for _, s := range p.GetStages() {
		if s.GetCompute() != spec.GetCompute() {
			return infeasible(fmt.Errorf("the coordinator does not know --compute %s; install a newer distorch on it", spec.GetCompute()))
		}
	}
	if len(p.GetStages()) > 0 && p.GetKv() != spec.GetKv() {
		return infeasible(fmt.Errorf("the coordinator does not know --kv %s; install a newer distorch on it", spec.GetKv()))
	}
	return nil
}

// fits is the error of a plan that cannot be made.
func fits(p *pb.Plan) error {
	switch {
	case p.GetInfeasible() != "":
		return infeasible(errors.New(p.Infeasible))
	case len(p.GetStages()) == 0:
		return infeasible(errors.New("the coordinator found no plan"))
	}
	return nil
}
