// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"net/http"
	"time"

	"github.com/distorch/distorch/cmd/internal/health"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/network"
)

const (
	// frozenTimeout is how long a child that has answered before may fail to answer its health endpoint.
	frozenTimeout = time.Minute
	// stalledTimeout is how long a child may take to open its health endpoint, as while a virus scanner reads it. It
	// is also how long the first PC's node may stay unregistered after it was registered.
	stalledTimeout = 5 * time.Minute
	// maxPollTime is the most that one poll counts towards a timeout, so that a PC's sleep does not count.
	maxPollTime        = 20 * time.Second
	healthProbeTimeout = 5 * time.Second
)

// watchdog decides whether one child hangs. A start or a measurement may take any time while the process answers.
type watchdog struct {
	role             flow.Role
	lastPoll         time.Time
	hasAnswered      bool
	wasRegistered    bool
	silentTime       time.Duration
	unregisteredTime time.Duration
}

// record adds the result of a poll. isAlive is true if the process has answered.
func (w *watchdog) record(now time.Time, isAlive, isRegistered bool) {
	elapsed := min(now.Sub(w.lastPoll), maxPollTime)
	w.lastPoll = now
	w.hasAnswered = w.hasAnswered || isAlive
	w.wasRegistered = w.wasRegistered || isRegistered
	w.silentTime += elapsed
	if isAlive {
		w.silentTime = 0
	}
	w.unregisteredTime += elapsed
	if isRegistered || !w.wasRegistered || w.role != flow.First { // A second PC waits for the first one.
		w.unregisteredTime = 0
	}
}

// isUnresponsive reports whether the child has stopped working, for longer than one slow poll explains.
func (w *watchdog) isUnresponsive() bool {
	return w.hasAnswered && max(w.silentTime, w.unregisteredTime) > maxPollTime
}

// needsRestart reports whether the child hangs.
func (w *watchdog) needsRestart() bool {
	return w.hasAnswered && w.silentTime >= frozenTimeout || max(w.silentTime, w.unregisteredTime) >= stalledTimeout
}

// examineChild records whether the child hangs or the clock is wrong, and reports whether a restart would help.
func (m *manager) examineChild(ctx context.Context, w *watchdog, cluster flow.Cluster) (needsRestart bool) {
	var clock *flow.WrongClock
	if !cluster.IsReachable {
		clock = m.system.checkClock(ctx, w.role)
	}
	isRegistered := cluster.Self != nil
	w.record(time.Now(), isRegistered || m.system.isChildAlive(ctx), isRegistered)
	ports := m.system.listReplacedPorts(w.role)
	var wasClockCorrected bool
	m.update(ctx, func(f *flow.Facts) {
		wasClockCorrected = f.Child.WrongClock != nil && clock == nil
		f.Child.WrongClock = clock
		f.Child.IsUnresponsive = w.isUnresponsive()
		f.Child.ReplacedPorts = ports
		if cluster.IsReachable {
			f.Child.Damage = nil
		}
	})
	if w.needsRestart() {
		m.log.Warn("distorch does not answer and will be restarted")
		return true
	}
	return wasClockCorrected && !isRegistered // A start renews the certificates, and ends the child's own backoff.
}

func (s *localSystem) isChildAlive(ctx context.Context) bool {
	if s.Config.Health.Listen == "" {
		return true // The user has turned the endpoint off, so nothing shows a hang.
	}
	record, err := health.ReadRecord(s.Config.DataDir)
	if err != nil || int64(record.PID) != s.childPID.Load() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, healthProbeTimeout)
	defer cancel()
	url := "http://" + health.Dialled(record.Address) + "/healthz"
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return false
	}
	transport := &http.Transport{DialContext: network.Dialer{}.DialContext, DisableKeepAlives: true}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}
