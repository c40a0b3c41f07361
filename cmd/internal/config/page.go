// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import "github.com/distorch/distorch/internal/base/sameorigin"

// NormalOrigins returns the valid origins as browsers write them.
func (p *Page) NormalOrigins() (origins []string) {
	for _, text := range p.Origins {
		if origin, err := sameorigin.Parse(text); err == nil {
			origins = append(origins, origin)
		}
	}
	return origins
}

func (p *Page) check(check func(key string, err error)) {
	for _, origin := range p.Origins {
		_, err := sameorigin.Parse(origin)
		check("page.origins", err)
	}
	if p.Listen != "" {
		check("page.listen", listenAddress(p.Listen))
	}
}
