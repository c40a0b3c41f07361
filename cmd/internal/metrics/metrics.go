// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package metrics exports Prometheus metrics: counters that events increment, and
// gauges that are read at scrape time.
//
// The commands and cmd/internal/assemble import it. It is the only importer of
// client_golang, and it defines all metric names. Label cardinality is bounded by the
// cluster's nodes and devices, and by maxDeployments.
package metrics

import (
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
)

// Metrics of one process. Make them with New.
type Metrics struct {
	registry *prometheus.Registry
	counted  *eventMetrics
	usage    *usage

	mu     sync.Mutex
	gauges []func(*sample)
	etcd   bool
}

// New makes the metrics of a process of a version.
func New(version string) *Metrics {
	m := &Metrics{registry: prometheus.NewRegistry(), counted: newEventMetrics(), usage: newUsage()}
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "distorch_build_info", Help: "Always 1. The label has the running version.", ConstLabels: prometheus.Labels{"version": version},
	})
	build.Set(1)
	m.registry.MustRegister(build, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), m)
	m.registry.MustRegister(m.counted.all()...)
	m.registry.MustRegister(m.usage.prompts, m.usage.worker, m.usage.waiting)
	return m
}

// Etcd adds the metrics of the etcd that is embedded in this process.
func (m *Metrics) Etcd() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.etcd = true
}

// Handler answers GET /metrics.
func (m *Metrics) Handler() http.Handler {
	return promhttp.HandlerFor(prometheus.Gatherers{m.registry, prometheus.GathererFunc(m.gatherEtcd)}, promhttp.HandlerOpts{
		ErrorHandling: promhttp.ContinueOnError, MaxRequestsInFlight: 4,
	})
}

// gatherEtcd returns etcd's metric families from the default registry. That registry
// has them, with zeros, even if no etcd runs.
func (m *Metrics) gatherEtcd() ([]*dto.MetricFamily, error) {
	m.mu.Lock()
	runs := m.etcd
	m.mu.Unlock()
	if !runs {
		return nil, nil
	}
	all, err := prometheus.DefaultGatherer.Gather()
	var out []*dto.MetricFamily
	for _, f := range all {
		if strings.HasPrefix(f.GetName(), "etcd_") {
			out = append(out, f)
		}
	}
	return out, err
}

// add registers a function that reports gauges at each scrape.
func (m *Metrics) add(put func(*sample)) (remove func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := len(m.gauges)
	m.gauges = append(m.gauges, put)
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.gauges[at] = func(*sample) {}
	}
}

// Describe implements prometheus.Collector. It is empty because the series depend on the cluster.
func (m *Metrics) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (m *Metrics) Collect(out chan<- prometheus.Metric) {
	m.mu.Lock()
	gauges := slices.Clone(m.gauges) // remove writes into it
	m.mu.Unlock()
	s := &sample{out: out}
	for _, put := range gauges {
		put(s)
	}
}
