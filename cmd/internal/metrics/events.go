// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package metrics

import (
	"strconv"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/distorch/distorch/internal/event"
)

const (
	// maxDeployments is how many deployments get their own label. Further ones share a label.
	maxDeployments = 100
	otherNames     = "others"
)

// eventMetrics are the metrics that events update.
type eventMetrics struct {
	events, forwards, repeated, stage, lost, without, plans, loads, copied, copies, prompts *prometheus.CounterVec

	seconds, queued *prometheus.HistogramVec
	runs, leads     *prometheus.GaugeVec

	mu    sync.Mutex
	names map[string]bool        // of deployments with a label
	known func(string) bool      // whether there is such a deployment; nil: all are
	open  map[[2]string]openRuns // by deployment and name
}

func newEventMetrics() *eventMetrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	seconds := func(name, help string, first float64) *prometheus.HistogramVec {
		return prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(first, 2, 13)}, []string{"deployment"})
	}
	return &eventMetrics{
		names:    map[string]bool{},
		open:     map[[2]string]openRuns{},
		events:   counter("distorch_events_total", "Events by kind, as `distorch events` shows them.", "kind"),
		forwards: counter("distorch_forwards_total", "Forwards that ended: done, failed, cancelled or refused.", "deployment", "outcome"),
		repeated: counter("distorch_forwards_repeated_total", "Forwards that were retried on another plan.", "deployment"),
		seconds:  seconds("distorch_forward_seconds", "Duration of completed forwards.", 0.05),
		queued:   seconds("distorch_forward_queued_seconds", "Part of the duration that completed forwards spent in the queue.", 0.001),
		stage:    counter("distorch_stage_seconds_total", "Time that stages spent computing, and waiting for their device or weights.", "deployment", "stage", "node", "part"),
		lost:     counter("distorch_stages_lost_total", "Stages that were lost while in use.", "deployment"),
		without:  counter("distorch_members_lost_total", "Nodes that dropped out of a parallel stage, which continued without them.", "deployment"),
		plans:    counter("distorch_plans_changed_total", "Plans that this coordinator created or removed, by cause.", "cause"),
		loads:    counter("distorch_weights_loads_total", "Loads of stages' weights on this node.", "outcome"),
		copied:   counter("distorch_weights_copied_bytes_total", "Bytes of weights that this node has read from other nodes.", "from"),
		copies:   counter("distorch_weights_copies_total", "Copies of weights from other nodes.", "outcome"),
		prompts:  counter("distorch_prompts_total", "Finished prompts of the ComfyUI API.", "outcome"),
		runs:     prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "distorch_runs_open", Help: "Runs that are open at this coordinator."}, []string{"deployment"}),
		leads:    prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "distorch_leading", Help: "1 while this coordinator is the leader."}, nil),
	}
}

func (c *eventMetrics) all() []prometheus.Collector {
	return []prometheus.Collector{
		c.events, c.forwards, c.repeated, c.seconds, c.queued, c.stage, c.lost, c.without, c.plans, c.loads, c.copied, c.copies, c.prompts, c.runs, c.leads,
	}
}

// openRuns are runs of one name, which two clients may have chosen, with the label that
// they were counted by.
type openRuns struct {
	label string
	n     int
}

func (c *eventMetrics) began(e event.RunBegan) (label string) {
	label = c.deployment(e.Deployment)
	c.mu.Lock()
	defer c.mu.Unlock()
	name := [2]string{e.Deployment, e.Run}
	r := c.open[name]
	if r.n == 0 {
		r.label = label
	}
	r.n++
	c.open[name] = r
	c.runs.WithLabelValues(r.label).Inc()
	return label
}

func (c *eventMetrics) ended(e event.RunEnded) {
	c.mu.Lock()
	defer c.mu.Unlock()
	name := [2]string{e.Deployment, e.Run}
	r := c.open[name]
	if r.n == 0 {
		return
	}
	c.runs.WithLabelValues(r.label).Dec()
	if r.n--; r.n == 0 {
		delete(c.open, name)
	} else {
		c.open[name] = r
	}
}

// deployment is the label of a deployment.
func (c *eventMetrics) deployment(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.names[name] {
		return name
	}
	if c.known != nil && !c.known(name) {
		return otherNames
	}
	if len(c.names) >= maxDeployments {
		c.dropRemoved()
	}
	if len(c.names) >= maxDeployments {
		return otherNames
	}
	c.names[name] = true
	return name
}

// dropRemoved deletes the series of deployments that no longer exist and have no open run,
// which frees their labels. The caller holds c.mu.
func (c *eventMetrics) dropRemoved() {
	running := map[string]bool{}
	for _, r := range c.open {
		running[r.label] = true
	}
	for name := range c.names {
		if c.known == nil || c.known(name) || running[name] {
			continue
		}
		delete(c.names, name)
		for _, v := range []*prometheus.MetricVec{
			c.forwards.MetricVec, c.repeated.MetricVec, c.seconds.MetricVec, c.queued.MetricVec,
			c.stage.MetricVec, c.lost.MetricVec, c.without.MetricVec, c.runs.MetricVec,
		} {
			v.DeletePartialMatch(prometheus.Labels{"deployment": name})
		}
	}
}

// outcome returns the label for an operation's error text, which is empty on success.
func outcome(failed string) string {
	if failed != "" {
		return string(event.OutcomeFailed)
	}
	return string(event.OutcomeDone)
}

// Emit counts an event; it is an event.Sink.
func (m *Metrics) Emit(e event.Event) {
	c := m.counted
	c.events.WithLabelValues(e.Kind()).Inc()
	switch e := e.(type) {
	case event.ForwardDone:
		c.forward(e)
	case event.ForwardRepeated:
		c.repeated.WithLabelValues(c.deployment(e.Deployment)).Inc()
	case event.RunBegan:
		name := c.began(e)
		for _, o := range []event.Outcome{event.OutcomeDone, event.OutcomeFailed, event.OutcomeCancelled} {
			c.forwards.WithLabelValues(name, string(o)) // from 0 on, or the first one does not show as a rate
		}
	case event.RunEnded:
		c.ended(e)
	case event.StageLost:
		c.lost.WithLabelValues(c.deployment(e.Deployment)).Inc()
	case event.MemberLost:
		c.without.WithLabelValues(c.deployment(e.Deployment)).Inc()
	case event.PlanChanged:
		c.plans.WithLabelValues(string(e.Cause)).Inc()
	case event.WeightsLoaded:
		c.loads.WithLabelValues(outcome(e.Failed)).Inc()
	case event.WeightsCopied:
		c.copies.WithLabelValues(outcome(e.Failed)).Inc()
		c.copied.WithLabelValues(e.From).Add(float64(e.Bytes))
	case event.PromptFinished:
		c.prompts.WithLabelValues(string(e.Outcome)).Inc()
		m.usage.count(e)
	case event.Leading:
		c.leads.WithLabelValues().Set(0)
		if e.Leads {
			c.leads.WithLabelValues().Set(1)
		}
	}
}

func (c *eventMetrics) forward(e event.ForwardDone) {
	name := c.deployment(e.Deployment)
	c.forwards.WithLabelValues(name, string(e.Outcome)).Inc()
	if e.Outcome != event.OutcomeDone {
		return
	}
	c.seconds.WithLabelValues(name).Observe(e.Seconds)
	c.queued.WithLabelValues(name).Observe(e.QueuedSeconds)
	for _, p := range e.Parts {
		c.stage.WithLabelValues(name, strconv.Itoa(p.Stage), p.Node, "compute").Add(p.ComputeSeconds)
		c.stage.WithLabelValues(name, strconv.Itoa(p.Stage), p.Node, "waiting").Add(p.WaitingSeconds)
	}
}
