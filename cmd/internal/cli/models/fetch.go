// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package models

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fetchedView is the result of copying a model to a node.
type fetchedView struct {
	Model string `json:"model"`
	nodename.On
	Path   string   `json:"path,omitempty"`  // where it lies; empty: it is not there
	Copied uint64   `json:"copied_bytes"`    // 0: the node had it
	From   []string `json:"from,omitempty"`  // names of nodes
	Wrong  []string `json:"wrong,omitempty"` // names of nodes that gave other bytes than their records name
	Error  string   `json:"error,omitempty"`
}

func newModelsFetch(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "fetch NODE [MODEL]",
		Short: "Copy a model to a node from the nodes that have it",
		Long: `Copies the file of MODEL to NODE, from all nodes that have it at once, and compares
every piece with what their records say of it. Without MODEL, everything that is
deployed and that NODE has no file of.

A node copies by itself what it needs for its part of a deployment; this brings all
of it, ahead of time. Copies lie in the node's data directory, as many as models.cache
allows; the one that was not used for the longest time goes first.`,
		Args: cmdutil.Args(1, "NODE", "MODEL"),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		stream, err := o.Control.Fetch(cmd.Context(), &pb.FetchRequest{Node: args[0], Model: strings.Join(args[1:], "")})
		if err != nil {
			return cmdutil.FromRPC("", err)
		}
		views, err := receiveFetched(env, stream)
		if err != nil {
			return err
		}
		err = env.Print(*format, views, func(w io.Writer) error { return writeFetched(w, args[0], views) })
		for _, v := range views {
			if v.Error != "" && err == nil {
				err = cmdutil.WithExitCode(cmdutil.ExitBroken, fmt.Errorf("%s was not copied to %s: %s", output.Clean(v.Model), output.Clean(v.Node), output.Clean(v.Error)))
			}
		}
		return err
	})
	return cmd
}

// receiveFetched shows the progress of a fetch and returns its results.
func receiveFetched(env *cmdutil.Env, stream interface {
	Recv() (*pb.FetchProgress, error)
}) ([]fetchedView, error) {
	progress := output.NewProgress(env.Stderr)
	defer progress.Done()
	const mb = 1_000_000
	views := []fetchedView{}
	for {
		p, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return views, nil
		}
		if err != nil {
			return nil, cmdutil.FromRPC("", err)
		}
		c := p.GetCopy()
		if c != nil {
			progress.Step("copying MB of "+output.Clean(p.Model), int64(c.CopiedBytes/mb), int64(max(c.TotalBytes/mb, 1)), "from "+output.Clean(strings.Join(c.From, ", ")))
		}
		if p.Path == "" && p.Error == "" {
			continue
		}
		views = append(views, fetchedView{p.Model, nodename.Of(p.Node, p.NodeId), p.Path, c.GetCopiedBytes(), c.GetFrom(), c.GetWrong(), p.Error})
	}
}

func writeFetched(w io.Writer, node string, views []fetchedView) error {
	p := &cmdutil.Printer{W: w}
	if len(views) == 0 {
		p.Line("%s has files of all that is deployed", node)
	}
	for _, v := range views {
		switch {
		case v.Error != "":
		case v.Copied == 0:
			p.Line("%s has %s already: %s", v.Node, v.Model, v.Path)
		default:
			p.Line("%s copied to %s, %s from %s: %s", v.Model, v.Node, output.Bytes(v.Copied), strings.Join(v.From, ", "), v.Path)
		}
		if len(v.Wrong) > 0 {
			p.Line("%s gave other bytes than its record names and was left out; `distorch models verify %s` says more", strings.Join(v.Wrong, ", "), v.Model)
		}
	}
	return p.Err
}
