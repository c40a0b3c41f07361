// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package metrics

import (
	"cmp"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/transport"
)

// described holds the descriptions of the metrics that are read at scrape time.
var described = struct {
	nodes, node, ready, forecast, forward, open, sent, received, prompts, workers, queue, share, member, used, peak, limit, lent *prometheus.Desc

	clientWaiting, blocked *prometheus.Desc
}{
	nodes:    desc("distorch_nodes", "Nodes that have joined the cluster, by state.", "state"),
	node:     desc("distorch_node_info", "1 for each node that has joined the cluster, with its node_id.", "node", "node_id"),
	ready:    desc("distorch_deployment_ready", "1 for a deployment whose stages are all loaded.", "deployment"),
	forecast: desc("distorch_deployment_forecast_seconds", "Forecast duration of a step.", "deployment"),
	forward:  desc("distorch_forward_forecast_seconds", "Forecast duration of a forward, averaged over the plan's pipelines.", "deployment"),
	open:     desc("distorch_forwards_open", "Forwards that are queued or running.", "deployment"),
	sent:     desc("distorch_link_sent_bytes_total", "Tensors and weights sent to another process.", "peer"),
	received: desc("distorch_link_received_bytes_total", "Tensors and weights received from another process.", "peer"),
	prompts:  desc("distorch_prompts", "Prompts of the ComfyUI API that are queued or running.", "state"),
	blocked:  desc("distorch_prompts_blocked", "Prompts that cannot advance, by reason.", "reason"),
	workers:  desc("distorch_comfy_workers", "ComfyUI workers, by whether they answer.", "state"),
	queue:    desc("distorch_stage_queue", "Forwards that wait for a stage to compute them.", "deployment", "stage"),
	share:    desc("distorch_member_share", "Each device's fraction of the tokens (sequence parallelism) or weights (tensor parallelism across nodes) in the last forward. 0 if it takes no part.", "deployment", "stage", "node", "device"),
	member:   desc("distorch_member_seconds", "Time that each device of a parallel stage spent computing and waiting in the last forward.", "deployment", "stage", "node", "device", "part"),
	used:     desc("distorch_device_used_bytes", "Device memory that stages have allocated.", "device"),
	peak:     desc("distorch_device_peak_bytes", "Peak device memory that stages have allocated.", "device"),
	limit:    desc("distorch_device_limit_bytes", "Device memory that stages may allocate.", "device"),
	lent:     desc("distorch_device_lent_bytes", "Memory that is lent to other programs.", "device"),

	clientWaiting: desc("distorch_client_prompts_waiting", "Prompts of each client that wait for a worker.", "client"),
}

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc(name, help, labels, nil)
}

// sample collects the metrics of one scrape.
type sample struct{ out chan<- prometheus.Metric }

func (s *sample) gauge(d *prometheus.Desc, value float64, labels ...string) {
	s.out <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, value, labels...)
}

// links has one metric for each name: coordinators share one.
func (s *sample) links(all []transport.Traffic, name func(transport.NodeID) string) {
	sent, received := map[string]uint64{}, map[string]uint64{}
	for _, t := range all {
		peer := cmp.Or(name(t.Peer), otherNames) // of one that is gone
		sent[peer] += t.Sent
		received[peer] += t.Received
	}
	for peer := range sent {
		s.out <- prometheus.MustNewConstMetric(described.sent, prometheus.CounterValue, float64(sent[peer]), peer)
		s.out <- prometheus.MustNewConstMetric(described.received, prometheus.CounterValue, float64(received[peer]), peer)
	}
}

// Comfy is how busy ComfyUI's API is.
type Comfy struct {
	Pending, Running int // prompts
	Workers, Missing int // that answer, and that do not

	// Only the dispatcher has the following counts of prompts.
	PendingByClient map[string]int
	BlockedByReason map[string]int
}

// Coordinator exports the cluster's gauges until remove is called. open returns the
// number of unanswered forwards by deployment. comfy returns false while no coordinator runs the ComfyUI API.
func (m *Metrics) Coordinator(c *coordinator.Coordinator, host *transport.Host, open func() map[string]int, comfy func() (Comfy, bool)) (remove func()) {
	m.counted.mu.Lock()
	m.counted.known = c.Has
	m.counted.mu.Unlock()
	return m.add(func(s *sample) {
		l := c.Levels()
		for state, n := range map[string]int{"ready": l.Ready, "measuring": l.Measuring, "missing": l.Missing} {
			s.gauge(described.nodes, float64(n), state)
		}
		for id, name := range l.Names {
			s.gauge(described.node, 1, name, id)
		}
		for i, d := range l.Deployments {
			if i == maxDeployments {
				break
			}
			ready := 0.0
			if d.Ready {
				ready = 1
			}
			s.gauge(described.ready, ready, d.Name)
			s.gauge(described.forecast, d.Forecast, d.Name)
			s.gauge(described.forward, d.Forward, d.Name)
		}
		s.links(host.Traffic(), func(id transport.NodeID) string { return l.Names[string(id)] })
		forwards := map[string]int{}
		for _, d := range l.Deployments {
			forwards[m.counted.deployment(d.Name)] = 0
		}
		for name, n := range open() {
			forwards[m.counted.deployment(name)] += n
		}
		for name, n := range forwards {
			s.gauge(described.open, float64(n), name)
		}
		if l, ok := comfy(); ok {
			s.gauge(described.prompts, float64(l.Pending), "pending")
			s.gauge(described.prompts, float64(l.Running), "running")
			s.gauge(described.workers, float64(l.Workers), "ready")
			s.gauge(described.workers, float64(l.Missing), "missing")
			m.usage.sampleWaiting(s, l.PendingByClient)
			for reason, n := range l.BlockedByReason {
				s.gauge(described.blocked, float64(n), reason)
			}
		}
	})
}

// Agent exports the gauges of an agent's devices until remove is called.
func (m *Metrics) Agent(a *agent.Agent) (remove func()) {
	return m.add(func(s *sample) {
		l := a.Levels()
		for _, d := range l.Devices {
			s.gauge(described.used, float64(d.Used), d.Name)
			s.gauge(described.peak, float64(d.Peak), d.Name)
			s.gauge(described.limit, float64(d.Limit), d.Name)
			s.gauge(described.lent, float64(d.Lent), d.Name)
		}
		for _, q := range l.Queues {
			s.gauge(described.queue, float64(q.Waiting), q.Deployment, strconv.Itoa(q.Stage))
		}
		for _, g := range l.Groups {
			for _, m := range g.Members {
				of := []string{g.Deployment, strconv.Itoa(g.Stage), m.NodeName, m.Device}
				s.gauge(described.share, m.Share, of...)
				s.gauge(described.member, m.ComputeSeconds, append(of, "compute")...)
				s.gauge(described.member, m.WaitingSeconds, append(of, "waiting")...)
			}
		}
		s.links(l.Traffic, func(id transport.NodeID) string { return l.Names[string(id)] })
	})
}
