// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package gpumemory tracks the memory that other programs hold of a GPU. It adjusts the session's
// limit to it, and recognises forwards that are slow because the GPU is full.
//
// Only package agent imports this package.
package gpumemory

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
)

const (
	// PollInterval is the least time between readings of a GPU outside loads.
	PollInterval = 5 * time.Second
	// pagingHeadroom is the part of the reserve that stays free where the driver pages, whatever
	// other programs hold.
	pagingHeadroom = 512 * tensor.MiB
	// slowFactor is the ratio of measured to forecast time from which a full GPU is suspected.
	slowFactor = 2
	// recheckInterval is the time between readings of a full GPU, which may get no more forwards.
	recheckInterval = 30 * time.Second
)

// Tracker follows one session. It does nothing for a device whose free memory cannot be read.
type Tracker struct {
	session           engine.Session
	reader            engine.MemoryReader // may be nil
	reserve, headroom tensor.Bytes

	mu             sync.Mutex
	others         tensor.Bytes  // that other programs held when the limit was last set
	lastSeen       tensor.Bytes  // that they held at the last reading, which may be later
	beforeLoan     tensor.Bytes  // the part of others that is not the borrower's
	freed          bool          // they have freed memory since TakeFreed
	took, forecast time.Duration // of the last forward
	slowdown       float64       // see Slowdown
	othersWhenFull tensor.Bytes  // at the diagnosis
	diagnosed      time.Time
	full           bool   // other programs explain the slow forwards
	notice         string // for the report at the end of the run
}

// NewTracker returns the tracker of a session whose limit was set while other programs held others.
func NewTracker(s engine.Session, d engine.Device, reserve, others tensor.Bytes) *Tracker {
	t := &Tracker{session: s, reserve: reserve, others: others, lastSeen: others, beforeLoan: others}
	if !d.InRAM() {
		t.reader, _ = s.(engine.MemoryReader)
	}
	if d.Pages {
		t.headroom = min(reserve, pagingHeadroom)
	}
	return t
}

// UnusedReserve returns the part of the reserve that a load still has to leave free. The reserve is
// meant for other programs, so their memory counts against it.
func (t *Tracker) UnusedReserve() tensor.Bytes {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(t.reserve-t.others, t.headroom)
}

// BeginLoan records the memory that other programs hold before a loan. All that they take from now
// on counts as the borrower's.
func (t *Tracker) BeginLoan() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.beforeLoan = t.others
}

// UnusedLoan returns the part of a loan that stages still have to leave free. The limit already
// excludes the part that the borrower has taken.
func (t *Tracker) UnusedLoan(lent tensor.Bytes) tensor.Bytes {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(lent-(t.others-t.beforeLoan), 0)
}

// Refresh sets the limit to the memory that other programs leave now.
func (t *Tracker) Refresh(ctx context.Context) error { return t.setLimit(ctx, 0) }

// KeepPlanned raises the limit to the planned memory of the loaded stages if the driver pages. They allocate a part of
// it with each run, which should be slow on a full GPU instead of failing.
func (t *Tracker) KeepPlanned(ctx context.Context, planned tensor.Bytes) error {
	if _, _, limit := t.session.Account(); t.reader == nil || t.headroom == 0 || limit >= planned {
		return nil
	}
	return t.reader.SetLimit(ctx, planned)
}

// Poll raises the limit if other programs exceeded the reserve and have freed memory. It never
// lowers it, because loaded stages may still allocate their planned memory.
func (t *Tracker) Poll(ctx context.Context) error {
	t.mu.Lock()
	short := t.others > t.reserve-t.headroom
	t.mu.Unlock()
	if !short {
		return nil
	}
	_, _, limit := t.session.Account()
	return t.setLimit(ctx, limit+1)
}

// setLimit sets the limit to the available memory, unless that is below floor.
func (t *Tracker) setLimit(ctx context.Context, floor tensor.Bytes) error {
	if t.reader == nil {
		return nil
	}
	m, err := t.reader.ReadMemory(ctx)
	if err != nil || m.Available < floor {
		return err
	}
	if err := t.reader.SetLimit(ctx, m.Available); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.freed, t.others = t.freed || m.Others() < t.others, m.Others()
	t.beforeLoan, t.lastSeen = min(t.beforeLoan, t.others), t.others
	return nil
}

// ReadOthers reads the memory that other programs hold, for Others. It leaves the limit alone.
func (t *Tracker) ReadOthers(ctx context.Context) error {
	if t.reader == nil {
		return nil
	}
	m, err := t.reader.ReadMemory(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastSeen = m.Others()
	return nil
}

// Shortage describes a GPU on which other programs hold memory that plans count on.
type Shortage struct {
	Missing tensor.Bytes // of the planned memory; 0 if the stages fit
	Others  tensor.Bytes // that other programs hold
}

// ReadShortage compares the planned memory of all stages with the memory that other programs leave now. Nothing is
// missing while they stay within the reserve.
func (t *Tracker) ReadShortage(ctx context.Context, planned tensor.Bytes) (Shortage, error) {
	if t.reader == nil {
		return Shortage{}, nil
	}
	m, err := t.reader.ReadMemory(ctx)
	if err != nil {
		return Shortage{}, err
	}
	usable := m.Available - max(t.reserve-m.Others(), t.headroom)
	return Shortage{Missing: max(min(planned, m.Capacity-t.reserve)-usable, 0), Others: m.Others()}, nil
}

// Others returns the memory that other programs held at the last reading. During a loan it excludes
// the borrower's part.
func (t *Tracker) Others(lent bool) tensor.Bytes {
	t.mu.Lock()
	defer t.mu.Unlock()
	if lent {
		return min(t.lastSeen, t.beforeLoan)
	}
	return t.lastSeen
}

// TakeFreed reports whether other programs have freed memory since the last call.
func (t *Tracker) TakeFreed() (freed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	freed, t.freed = t.freed, false
	return freed
}

// Explain adds the memory of other programs to an error about a lack of memory.
func (t *Tracker) Explain(err error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.others == 0 || !errors.Is(err, engine.ErrNoMemory) {
		return err
	}
	return fmt.Errorf("other programs hold %v of this GPU, so close them or unload their models: %w", t.others, err)
}

// Forecast returns the devices that computed a forward, and its forecast time on them.
func Forecast(f serve.Forward) (devices []string, forecast time.Duration) {
	st := f.Plan.Stages[f.Stage]
	s := st.GetForecast()
	devices = []string{st.Device}
	seconds := s.GetComputeSeconds() + s.GetExpandSeconds() + s.GetStallSeconds()
	if m := f.Member; m != nil {
		devices, seconds = []string{m.Device}, max(m.BusySeconds+m.GetForecast().GetStallSeconds(), seconds)
	}
	for _, r := range st.Ranks {
		if r.Device != st.Device {
			devices = append(devices, r.Device)
		}
	}
	return devices, time.Duration(seconds * float64(time.Second))
}

// isSlow reports whether the last forward was slow. The caller holds t.mu.
func (t *Tracker) isSlow() bool { return t.forecast > 0 && t.took >= slowFactor*t.forecast }

// Observe records a forward's duration, and reports whether Diagnose is due or Slowdown has changed. It does not block.
func (t *Tracker) Observe(took, forecast time.Duration) (due bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.took, t.forecast = took, forecast
	t.full = t.full && t.isSlow()
	before := t.slowdown
	if !t.full {
		t.slowdown = 0
	} else if before == 0 {
		t.slowdown = float64(took) / float64(forecast)
	}
	return t.slowdown != before || t.reader != nil && t.isSlow() && !t.full && time.Since(t.diagnosed) >= PollInterval
}

// Diagnose returns an event if forwards have become slow because other programs fill the GPU. e
// names the node and the device.
func (t *Tracker) Diagnose(ctx context.Context, e event.DeviceFull) (_ event.DeviceFull, full bool) {
	if t.reader == nil {
		return e, false
	}
	m, err := t.reader.ReadMemory(ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.diagnosed = time.Now()
	if err != nil || !m.IsContended() || t.full || !t.isSlow() {
		return e, false
	}
	e.OthersBytes, e.Seconds, e.ForecastSeconds = uint64(m.Others()), t.took.Seconds(), t.forecast.Seconds()
	t.full, t.notice, t.lastSeen = true, e.Text(), m.Others()
	t.othersWhenFull = m.Others()
	return e, true
}

// Slowdown returns the factor by which other programs slow forwards down, or 0. It comes from the first forward
// after the diagnosis, so that a single slow forward moves no model.
func (t *Tracker) Slowdown() float64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.slowdown
}

// Recheck ends the diagnosis of a full GPU if other programs have freed memory since.
func (t *Tracker) Recheck(ctx context.Context) error {
	t.mu.Lock()
	isDue := t.full && time.Since(t.diagnosed) >= recheckInterval
	t.mu.Unlock()
	if !isDue {
		return nil
	}
	m, err := t.reader.ReadMemory(ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	// Free memory alone proves nothing, because the agent's own model may have left.
	if t.diagnosed = time.Now(); err == nil && !m.IsContended() && m.Others() < t.othersWhenFull {
		t.full, t.slowdown = false, 0
	}
	return err
}

// IsFull reports whether forwards are slow because of other programs.
func (t *Tracker) IsFull() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.full
}

// TakeNotice returns the text of the last diagnosis once, and then "".
func (t *Tracker) TakeNotice() (notice string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	notice, t.notice = t.notice, ""
	return notice
}
