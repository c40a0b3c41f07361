// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package models

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func newModelsCopies(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "copies",
		Short: "List the model files that nodes have copied from each other",
		Long: `Lists the copies in the nodes' file caches, with the progress of running copies and
the reasons of failed ones. A model that ComfyUI uses is copied in the background to
the nodes that could help. Nodes that do not answer are named on standard error.`,
		Example: `# List all copies.
distorch models copies

# Follow the copies to one PC.
distorch models copies --node attic --watch`,
	}
	cmdutil.Group(cmd)
	cmdutil.AddClientFlags(cmd)
	node := cmd.Flags().String("node", "", "list only the copies on this `NODE`")
	format, watch := cmdutil.AddOutputFlag(cmd), cmdutil.AddWatchFlags(cmd)
	unknown, lastProblems := cmd.RunE, []string(nil)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return unknown(cmd, args)
		}
		return cmdutil.Show(env, cmd, watch, *format, func(cmd *cobra.Command, o *cmdutil.Client) (cmdutil.Result, error) {
			res, err := cmdutil.Call(cmd.Context(), o, "list copies", o.FileCache.List, &pb.ListCopiesRequest{Node: *node})
			if err != nil {
				return cmdutil.Result{}, err
			}
			for _, problem := range res.Problems {
				if !slices.Contains(lastProblems, problem) {
					fmt.Fprintln(env.Stderr, output.Clean(problem))
				}
			}
			lastProblems = res.Problems
			copies := view.CachedCopies(res.Copies)
			return cmdutil.Result{Value: copies, Empty: "No cached copies were found.", Table: func(w io.Writer) error { return writeCachedCopies(w, copies) }}, nil
		})
	}
	cmd.AddCommand(newCopiesDelete(env))
	return cmd
}

func writeCachedCopies(w io.Writer, copies []view.CachedCopy) error {
	var rows [][]string
	for _, c := range copies {
		rows = append(rows, []string{c.Node, c.Name, c.ID[:min(len(c.ID), cmdutil.ShortIDLength)], output.Bytes(c.TotalBytes), output.Bytes(c.DiskBytes), c.StateText})
	}
	p := &cmdutil.Printer{W: w}
	p.Table(output.Narrow(w, []string{"NODE", "NAME", "ID", "FILE", "ON DISK", "STATE"}, rows, "ID", "FILE"))
	for _, c := range copies {
		if c.Error != "" {
			p.Line("%s cannot be copied to %s: %s", c.Name, c.Node, c.Error)
		}
	}
	return p.Err
}

func newCopiesDelete(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "delete [MODEL]",
		Short: "Delete cached copies",
		Long: `Deletes the cached copies of MODEL, which is a file name or an id. Files in model
folders are never deleted. The model is copied again at its next use.

A copy remains if a deployment on its node uses it, or if the node does not answer.
The exit code is then 6.`,
		Example: `# Delete a model's copies on all nodes.
distorch models copies delete flux1-dev

# Empty one PC's cache.
distorch models copies delete --all --node attic`,
	}
	cmdutil.AddClientFlags(cmd)
	req := &pb.DeleteCopiesRequest{}
	cmd.Flags().StringVar(&req.Node, "node", "", "delete only the copies on this `NODE`")
	cmd.Flags().BoolVar(&req.All, "all", false, "delete the copies of all models")
	format := cmdutil.AddOutputFlag(cmd)
	cmd.Args = cobra.MatchAll(cmdutil.Args(0, "MODEL"), func(_ *cobra.Command, args []string) error {
		if req.Model = strings.Join(args, ""); req.All == (req.Model != "") {
			return cmdutil.UsageError(errors.New("name one model, or use --all"))
		}
		return nil
	})
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		res, err := cmdutil.Call(cmd.Context(), o, "", o.FileCache.Delete, req)
		if err != nil {
			return err
		}
		err = env.Print(*format, view.CachedCopies(res.Deleted), func(w io.Writer) error {
			p := &cmdutil.Printer{W: w}
			for _, c := range res.Deleted {
				p.Line("deleted the copy of %s on %s, which freed %s", c.Name, c.Node, output.Bytes(c.DiskBytes))
			}
			if len(res.Deleted)+len(res.Problems) == 0 {
				p.Line("No cached copies were found.")
			}
			return p.Err
		})
		if err == nil && len(res.Problems) > 0 {
			err = cmdutil.WithExitCode(cmdutil.ExitBroken, errors.New(output.Clean(strings.Join(res.Problems, "; "))))
		}
		return err
	})
	return cmd
}
