// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import "strings"

// RDMA describes the machine's devices for remote direct memory access, and whether this program
// can use them.
type RDMA struct {
	Devices []string `json:"devices,omitempty"` // devices with an active port, such as mlx5_0
	UCX     string   `json:"ucx,omitempty"`     // the library's version; empty if it is not in this build
	Error   string   `json:"error,omitempty"`   // the library's error message
	Clear   bool     `json:"clear,omitempty"`   // transport.clear_payloads
}

// rdma checks whether InfiniBand and RoCE devices can be used.
func rdma(f Facts) []Finding {
	r := f.RDMA
	if len(r.Devices) == 0 {
		return nil
	}
	out := Finding{Severity: OK, Check: CheckRDMA, Subject: strings.Join(r.Devices, ", "), Text: "for transfers with nodes that have RDMA and transport.clear_payloads, too"}
	switch {
	case r.UCX == "":
		out.Severity, out.Text = Note, "not used: this build does not include UCX"
		out.Mend = "install UCX's headers (libucx-dev, ucx-devel), and run `make build-ucx` in a clone of distorch"
	case !r.Clear:
		out.Severity, out.Text = Note, "not used: RDMA devices do not encrypt, but this node requires encrypted payloads"
		out.Mend = "transport.clear_payloads: true on the nodes, if their network is private"
	case r.Error != "":
		out.Severity, out.Text, out.Mend = Warning, "not used: "+r.Error, "UCX_LOG_LEVEL=info distorch version, which says why"
		if f.Container != "" {
			out.Mend = "docker run --device /dev/infiniband --ulimit memlock=-1"
		}
	}
	return []Finding{out}
}
