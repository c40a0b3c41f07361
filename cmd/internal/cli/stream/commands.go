// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stream implements `distorch stream`, a client of the gRPC service Streams.
//
// The root command and the quickstart import it.
package stream

import (
	"cmp"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Commands returns the package's top-level commands.
func Commands(env *cmdutil.Env) []*cobra.Command {
	cmd := newStart(env)
	cmd.AddCommand(newList(env), newWatch(env), newPrompt(env), newStop(env))
	cmdutil.AddClientFlags(cmd)
	for _, sub := range cmd.Commands() {
		cmdutil.AddClientFlags(sub)
	}
	return []*cobra.Command{cmd}
}

func newList(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "list",
		Short:   "List the streams",
		Example: "# Show each stream's rate, prompt and machines.\ndistorch stream list",
		Args:    cmdutil.Args(0),
	}
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		answer, err := cmdutil.Call(cmd.Context(), o, "list streams", o.Streams.List, &pb.ListStreamsRequest{})
		if err != nil {
			return err
		}
		views := cmdutil.Map(answer.Streams, newStatusView)
		if len(views) == 0 {
			return env.PrintLine(*format, views, "no streams; `distorch stream` starts one")
		}
		return env.Print(*format, views, func(w io.Writer) error {
			return output.WriteTable(w, []string{"NAME", "STATE", "FRAMES", "FPS", "VIEWERS", "PROMPT", "MACHINES"}, cmdutil.Map(views, func(v statusView) []string {
				return []string{v.Name, v.State, fmt.Sprint(v.Frames), fmt.Sprintf("%.1f", v.FPS), fmt.Sprint(v.Viewers), fmt.Sprintf("%.40s", v.Prompt), cmp.Or(v.Error, v.machines())}
			}))
		})
	})
	return cmd
}

func newWatch(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "watch STREAM",
		Short: "Watch a running stream",
		Long: `Shows a running stream in the terminal, or writes it as Y4M. A slow viewer loses
frames, and never slows the stream. Ctrl-C leaves the stream running.`,
		Example: "# Save the frames from now on.\ndistorch stream watch stream-1 --out part.y4m",
		Args:    cmdutil.Args(1, "STREAM"),
	}
	out, format := addOutFlag(cmd), cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		p := &Player{Env: env, Client: o, Format: *format}
		return p.withVideo(*out, func() error { return p.play(cmd.Context(), &pb.WatchStreamRequest{Name: args[0]}, nil) })
	})
	return cmd
}

func newPrompt(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "prompt STREAM [TEXT]",
		Short:   "Change a stream's prompt from its next chunk on",
		Example: "# Turn the demo's disc.\ndistorch stream prompt stream-1 \"blue up\"",
		Args:    cmdutil.Args(1, "STREAM", "TEXT"),
	}
	conditioning, format := addConditioningFlag(cmd), cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		text := ""
		if len(args) > 1 {
			text = args[1]
		} else if *conditioning == "" {
			return cmdutil.UsageError(errors.New("distorch stream prompt needs TEXT or --conditioning"))
		}
		s, err := setPrompt(cmd.Context(), o, args[0], text, *conditioning)
		if err != nil {
			return err
		}
		return env.PrintLine(*format, newStatusView(s), fmt.Sprintf("stream %s uses the new prompt from its next chunk on", args[0]))
	})
	return cmd
}

func newStop(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "stop STREAM",
		Short:   "Stop a stream and free its memory",
		Example: "# Stop a stream for all of its viewers.\ndistorch stream stop stream-1",
		Args:    cmdutil.Args(1, "STREAM"),
	}
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		s, err := cmdutil.Call(cmd.Context(), o, "", o.Streams.Stop, &pb.StopStreamRequest{Name: args[0]})
		if err != nil {
			return err
		}
		return env.PrintLine(*format, newStatusView(s), fmt.Sprintf("stream %s stopped after %d frames", args[0], s.Frames))
	})
	return cmd
}

func addOutFlag(cmd *cobra.Command) *string {
	return cmd.Flags().String("out", "", "write the video to this Y4M `file`, or with - to standard output")
}

func addConditioningFlag(cmd *cobra.Command) *string {
	return cmd.Flags().String("conditioning", "", "safetensors `file` with an encoded prompt: context [1,tokens,width]")
}
