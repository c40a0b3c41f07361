// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// lendView describes the device memory that a node has freed for other programs.
type lendView struct {
	nodename.On
	Device string          `json:"device"`
	Lent   uint64          `json:"lent_bytes"` // in all
	Free   uint64          `json:"free_bytes"`
	Took   float64         `json:"took_seconds"`
	Left   float64         `json:"left_seconds,omitempty"` // until it is taken back; 0: by --restore
	Stages []lendStageView `json:"stages"`
}

type lendStageView struct {
	Deployment string  `json:"deployment"`
	Epoch      uint64  `json:"epoch"`
	Stage      uint32  `json:"stage"`
	Moved      uint64  `json:"moved_bytes"`
	Streamed   uint64  `json:"streamed_bytes"`           // per forward
	Before     float64 `json:"before_seconds,omitempty"` // forecast of a forward on the stage; 0: not known
	After      float64 `json:"after_seconds,omitempty"`
}

func newLend(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "lend NODE",
		Short: "Free GPU memory for another program, such as ComfyUI",
		Long: `Offloads weights from a device of NODE until --bytes are free, and keeps that memory
free. This takes about a second. Deployments keep running more slowly, with identical
results. The command prints how much was moved and the new forecast. The weights
return with --restore, or when the time of --for ends.

The size is a total, so repeating the command with the same or a smaller size moves
nothing. It does restart the time of --for.`,
		Example: `# Free 6 GB for ten minutes.
distorch lend den --device cuda:0 --bytes 6GB --for 10m

# Take the memory back now.
distorch lend den --device cuda:0 --restore`,
		Args: cmdutil.Args(1, "NODE"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	device := cmd.Flags().String("device", "", "`device` of the node, such as cuda:0")
	lasting := cmd.Flags().Duration("for", 0, "take the memory back after this time (default: only with --restore)")
	restore := cmd.Flags().Bool("restore", false, "take the memory back now")
	var bytes config.Bytes
	cmd.Flags().Var(&bytes, "bytes", "total memory to keep free, such as 6GB")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &pb.LendRequest{Node: args[0], Device: *device, Bytes: uint64(bytes), Restore: *restore}
		switch {
		case *device == "":
			return cmdutil.UsageError(errors.New("--device is missing: name a device of the node, such as cuda:0 (`distorch nodes` lists them)"))
		case *restore && (bytes > 0 || *lasting > 0):
			return cmdutil.UsageError(errors.New("give --restore alone, or --bytes with or without --for"))
		case !*restore && bytes == 0:
			return cmdutil.UsageError(errors.New("say how much with --bytes, such as 6GB, or take it back with --restore"))
		case *lasting < 0:
			return cmdutil.UsageError(fmt.Errorf("--for %v: want a duration such as 10m", *lasting))
		case *lasting > 0:
			req.Duration = durationpb.New(*lasting)
		}
		o, err := env.Connect(cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		res, err := cmdutil.Call(cmd.Context(), o, "", o.Control.Lend, req)
		if err != nil {
			return err
		}
		v := newLendView(res)
		if *format != output.Table {
			return output.Write(env.Stdout, *format, v)
		}
		return writeLend(env, v, *restore)
	}
	return cmd
}

func newLendView(r *pb.LendResponse) lendView {
	v := lendView{
		On: nodename.Of(r.GetNode(), r.GetNodeId()), Device: r.GetDevice(), Lent: r.GetLentBytes(), Free: r.GetFreeBytes(),
		Took: r.GetTook().AsDuration().Seconds(), Left: r.GetLeft().AsDuration().Seconds(), Stages: []lendStageView{},
	}
	for _, s := range r.GetStages() {
		v.Stages = append(v.Stages, lendStageView{
			Deployment: s.GetDeployment(), Epoch: s.GetEpoch(), Stage: s.GetStage(), Moved: s.GetMovedBytes(), Streamed: s.GetStreamedBytes(),
			Before: s.GetBeforeSeconds(), After: s.GetAfterSeconds(),
		})
	}
	return v
}

func writeLend(env *cmdutil.Env, v lendView, restored bool) error {
	moved := uint64(0)
	for _, s := range v.Stages {
		moved += s.Moved
	}
	where, until := v.Node+"/"+v.Device, ""
	if v.Left > 0 {
		until = ", for " + time.Duration(v.Left*float64(time.Second)).Round(time.Second).String()
	}
	what := fmt.Sprintf("%s lent", bytesize.Memory(v.Lent))
	if restored {
		what = "nothing is lent"
	}
	p := &cmdutil.Printer{W: env.Stdout}
	p.Line("%s: %s%s; %s moved in %s, %s free", where, what, until, bytesize.Memory(moved), output.Seconds(v.Took), bytesize.Memory(v.Free))
	var rows [][]string
	for _, s := range v.Stages {
		forecast := "not known: the device's copy rate was not measured"
		if s.Before > 0 && s.After > 0 {
			forecast = output.Seconds(s.Before) + " to " + output.Seconds(s.After)
		}
		rows = append(rows, []string{s.Deployment, fmt.Sprint(s.Stage), bytesize.Memory(s.Moved), bytesize.Memory(s.Streamed), forecast})
	}
	if len(rows) > 0 {
		p.Table([]string{"DEPLOYMENT", "STAGE", "MOVED", "STREAMED", "FORECAST OF A FORWARD"}, rows)
	}
	return p.Err
}
