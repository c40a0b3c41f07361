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
	"github.com/distorch/distorch/internal/base/nodename"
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
		Short: "Copy a model to a node from the other nodes",
		Long: `Copies the file of MODEL to NODE from all nodes that have it, and verifies the
checksum of every piece. Without MODEL, it copies every deployed file that NODE lacks.
The exit code is 6 if a file could not be copied.

A node fetches the weights that it needs by itself. This command copies the whole file
in advance. Copies are cached in the node's data directory up to the models.cache
setting, and the least recently used one is evicted first.`,
		Example: `# Copy one model to a PC.
distorch models fetch attic flux1-dev

# Copy everything that is deployed.
distorch models fetch attic`,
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
func receiveFetched(env *cmdutil.Env, stream pb.Control_FetchClient) ([]fetchedView, error) {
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
		p.Line("%s already has all deployed files", node)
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
			p.Line("%s sent data with a wrong checksum and was skipped; run `distorch models verify %s`", strings.Join(v.Wrong, ", "), v.Model)
		}
	}
	return p.Err
}
