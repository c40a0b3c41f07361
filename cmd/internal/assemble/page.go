// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/page"
)

// openPage returns the configuration of the page, and opens page.listen if it is set. The caller
// must call closePage.
func (c Coordinator) openPage(ctx context.Context) (web.Page, error) {
	p := web.Page{Files: page.Files, Digest: page.Digest(), Origins: c.Config.Page.NormalOrigins()}
	if c.Config.Page.Listen == "" {
		return p, nil
	}
	ln, err := network.ListenConfig{}.Listen(ctx, "tcp", c.Config.Page.Listen)
	if err != nil {
		return p, fmt.Errorf("page.listen: %w; choose another address with --page-listen", err)
	}
	p.Listener = ln
	p.Addresses = func() []string { return c.Reach.Addresses(nil, ln.Addr().String()) }
	return p, nil
}

// closePage closes page.listen, in case the endpoint never ran.
func closePage(p web.Page) {
	if p.Listener != nil {
		_ = p.Listener.Close()
	}
}
