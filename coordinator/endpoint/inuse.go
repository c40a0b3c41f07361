// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import "time"

// InUse reports whether a client of this endpoint is in the middle of a run on a deployment. A run
// that its client has not ended counts as abandoned after timeout without a request.
func (s *Server) InUse(deployment string, timeout time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.runs {
		if r.deployment == deployment && (r.active > 0 || time.Since(r.used) < timeout) {
			return true
		}
	}
	return s.open[deployment] > 0
}
