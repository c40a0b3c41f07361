// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"cmp"
	"log/slog"
	"os"

	"github.com/distorch/distorch/cmd/internal/support"
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/transport/identity"
)

// recordLog copies all further log records to the data directory, for `distorch doctor --bundle`.
// The caller must call closeLog.
func (r *startupReporter) recordLog(dir identity.Dir, version string) {
	file, err := support.OpenLog(dir.Path())
	if err != nil {
		r.log.Debug("cannot keep a copy of the log", "error", err)
		return
	}
	marked := file.Handler().WithAttrs([]slog.Attr{slog.Bool(web.AgentLogKey, true)})
	r.agentLog = slog.New(slog.NewMultiHandler(r.log.Handler(), marked))
	r.logFile, r.log = file, slog.New(slog.NewMultiHandler(r.log.Handler(), file.Handler()))
	slog.New(file.Handler()).Info("process started", "version", version, "pid", os.Getpid())
}

// logOfAgent returns the log for the agent of this process. Clients may read its warnings, unlike a coordinator's.
func (r *startupReporter) logOfAgent() *slog.Logger { return cmp.Or(r.agentLog, r.log) }

// closeLog records the error that ends the process, and returns it.
func (r *startupReporter) closeLog(err error) error {
	if r.logFile != nil {
		slog.New(r.logFile.Handler()).Info("process ended", "error", err)
		_ = r.logFile.Close() // the log is only a copy
	}
	return err
}
