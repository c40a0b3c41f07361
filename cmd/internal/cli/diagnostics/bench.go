// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/credentials"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/linkbench"
	"github.com/distorch/distorch/transport/node"
)

func newBench(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "bench",
		Short: "Run benchmarks",
		Example: `# Measure transfers within this machine.
distorch bench transport

# Measure the link to a node.
distorch bench transport attic`,
	})
	root.AddCommand(newBenchTransport(env))
	return root
}

func newBenchTransport(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "transport [NODE]",
		Short: "Measure transfer speed between nodes, compared with raw TCP",
		Long: `Measures each transport that nodes use for activations and weights. It prints the
median rate and latency, and their ratios to raw TCP in the same round. Nodes choose
the best transport that both support: shared memory on one machine, otherwise
encrypted connections. The results are valid only while the machines are idle.

Without NODE, it starts two temporary nodes on this machine and needs no cluster. The
latency is then that of 1 MiB, and it also prints the CPU time per GB at both ends.
With NODE, it measures the link from this machine to that node, and the latency is
that of 64 bytes.`,
		Example: `# Measure transfers within this machine.
distorch bench transport

# Measure the link to a node.
distorch bench transport attic`,
		Args: cmdutil.Args(0, "a node"),
	}
	rounds := cmd.Flags().Int("rounds", 9, "`number` of measurements of each transport, at most 1000")
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *rounds < 1 || *rounds > 1000 {
			return cmdutil.UsageError(fmt.Errorf("--rounds %d: want 1 to 1000", *rounds))
		}
		progress := output.NewProgress(env.Stderr)
		defer progress.Done()
		step := func(done, total int64) { progress.Step("measuring", done, total, "") }
		var results []linkbench.Result
		var err error
		if len(args) == 0 {
			results, err = linkbench.Here(cmd.Context(), *rounds, step)
		} else {
			results, err = benchTo(env, cmd, args[0], *rounds, step)
		}
		if err != nil {
			return err
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, results)
		}
		return writeBench(env, results, len(args) == 0)
	}
	return cmd
}

// benchTo measures the link from this machine to a node.
func benchTo(env *cmdutil.Env, cmd *cobra.Command, name string, rounds int, step func(done, total int64)) ([]linkbench.Result, error) {
	o, err := env.Connect(cmd)
	if err != nil {
		return nil, err
	}
	defer o.Disconnect()
	answer, err := cmdutil.Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	var to *pb.NodeRecord
	var names []string
	for _, n := range answer.Nodes {
		names = append(names, n.GetRecord().GetName())
		if n.GetRecord().GetName() == name || n.GetRecord().GetId() == name {
			to = n.GetRecord()
		}
	}
	if to.GetAddress() == "" {
		return nil, cmdutil.NotFoundError(fmt.Errorf("no running node is named %q%s; `distorch nodes` lists them", name, output.DidYouMean(name, names)))
	}
	cfg, _, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	me, err := client.Identity(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	h, err := transport.New(transport.Config{
		PeerFrom: node.PeerFrom, Secure: node.Secure(me), Clear: cfg.Transport.ClearPayloads, RedialFor: cfg.Client.Timeout,
		Credentials: func(id transport.NodeID) (credentials.TransportCredentials, error) {
			return me.ClientCredentials(identity.Expect{ID: string(id)}), nil
		},
	})
	if err != nil {
		return nil, err
	}
	results, err := linkbench.To(cmd.Context(), h, to.Address, transport.NodeID(to.Id), rounds, step)
	return results, errors.Join(err, h.Close())
}

func writeBench(env *cmdutil.Env, results []linkbench.Result, here bool) error {
	header := []string{"BY", "RATE", "OF RAW TCP", "LATENCY", "OF RAW TCP"}
	if here {
		header = append(header, "CORE TIME PER GB")
	}
	var rows [][]string
	for _, r := range results {
		row := []string{string(r.Carrier), output.Rate(r.BytesPerSecond, "B"), ratio(r.OfRawTCP), output.Seconds(r.Latency), ratio(r.LatencyOfRaw)}
		if here {
			row = append(row, output.Seconds(r.CPUPerGB))
		}
		rows = append(rows, row)
	}
	return output.WriteTable(env.Stdout, header, rows)
}

func ratio(v float64) string {
	if v == 0 {
		return ""
	}
	return fmt.Sprintf("%.2f", v)
}
