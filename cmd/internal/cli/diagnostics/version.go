// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"fmt"
	"io"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

type versionView struct {
	Version  string       `json:"version"`
	Go       string       `json:"go"`
	Platform string       `json:"platform"`
	Engines  []string     `json:"engines"`
	CGO      bool         `json:"cgo"`
	NVML     string       `json:"nvml"`
	UCX      string       `json:"ucx"`     // its version, and the reason if RDMA is unusable
	ISA      []string     `json:"cpu_isa"` // that this CPU runs, slowest first
	OpSet    uint32       `json:"op_set"`
	Protocol protocolView `json:"protocol"`
	Server   *serverView  `json:"server,omitempty"`
}

type protocolView struct {
	Min uint32 `json:"min"`
	Max uint32 `json:"max"`
}

type serverView struct {
	Address  string       `json:"address"`
	Version  string       `json:"version"`
	Cluster  string       `json:"cluster"`
	Protocol protocolView `json:"protocol"`
}

func newVersion(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Print the version and the features of this build",
		Long: `Prints the version, the CPU's instruction sets, the protocol version, and whether this
build includes NVIDIA's NVML and RDMA through UCX. A release has a version such as
0.2.0. Other builds add a plus sign and the commit.`,
		Example: `# Print the version.
distorch version

# Also print the coordinator's version.
distorch version --server`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	server := cmd.Flags().Bool("server", false, "also print the coordinator's version")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		v := thisVersion(env.Version)
		if *server {
			var err error
			if v.Server, err = serverVersion(env, cmd); err != nil {
				return err
			}
		}
		return env.Print(*format, v, v.write)
	}
	return cmd
}

func serverVersion(env *cmdutil.Env, cmd *cobra.Command) (*serverView, error) {
	o, err := env.Connect(cmd)
	if err != nil {
		return nil, err
	}
	defer o.Disconnect()
	s, err := cmdutil.Call(cmd.Context(), o, "version", o.Control.Version, &pb.VersionRequest{})
	if err != nil {
		return nil, err
	}
	return &serverView{o.Address, s.Version, s.Cluster, protocolView{s.ProtocolMin, s.ProtocolMax}}, nil
}

func thisVersion(version string) versionView {
	v := versionView{
		Version: version, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH,
		Engines: []string{"native", "torch"}, NVML: nvmlState(), UCX: ucxState(), OpSet: graph.OpSet, Protocol: protocolView{protocol.Version, protocol.Version},
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, s := range info.Settings {
			v.CGO = v.CGO || s.Key == "CGO_ENABLED" && s.Value == "1"
		}
	}
	v.ISA = cmdutil.Map(isa.Supported(), isa.ISA.String)
	return v
}

func nvmlState() string {
	if device.NVMLBuilt() {
		return "in this build"
	}
	return "not in this build"
}

func ucxState() string {
	version, err := transport.UCX()
	switch {
	case version == "":
		return "not in this build"
	case err != nil:
		return version + "; " + err.Error()
	}
	return version
}

func (v versionView) write(w io.Writer) error {
	rows := [][]string{
		{"version", v.Version},
		{"go", v.Go + " " + v.Platform},
		{"engine", fmt.Sprintf("native (%s)", v.ISA[len(v.ISA)-1])},
		{"cpu isa", strings.Join(v.ISA, ", ")},
		{"cgo", fmt.Sprint(v.CGO)},
		{"nvml", v.NVML},
		{"ucx", v.UCX},
		{"protocol", v.Protocol.String()},
		{"op set", fmt.Sprint(v.OpSet)},
	}
	if s := v.Server; s != nil {
		rows = append(rows, []string{"server", fmt.Sprintf("%s at %s, protocol %s, cluster %s", s.Version, s.Address, s.Protocol, s.Cluster)})
	}
	return output.WriteTable(w, nil, rows)
}

func (p protocolView) String() string {
	if p.Min == p.Max {
		return fmt.Sprint(p.Max)
	}
	return fmt.Sprintf("%d to %d", p.Min, p.Max)
}
