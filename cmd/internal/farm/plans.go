// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"net"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy/pool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// describePlans returns the forecast step and the devices of the plans of a model that prompts use:
// that of the operator's deployment, or all if deployment is empty.
func describePlans(plans []*pb.Plan, deployment string) (stepSeconds float64, devices []pool.Device) {
	add := func(node, address, device string) {
		host, _, err := net.SplitHostPort(address)
		if err != nil {
			host = address
		}
		if d := (pool.Device{Node: node, Host: host, Name: device}); !slices.Contains(devices, d) {
			devices = append(devices, d)
		}
	}
	for _, plan := range plans {
		if deployment != "" && plan.GetDeployment() != deployment {
			continue
		}
		stepSeconds = max(stepSeconds, plan.GetForecast().GetStepSeconds())
		for _, stage := range plan.GetStages() {
			add(stage.GetNodeName(), stage.GetAddress(), stage.GetDevice())
			for _, m := range stage.GetMembers() {
				add(m.GetNodeName(), m.GetAddress(), m.GetDevice())
			}
		}
	}
	return stepSeconds, devices
}
