package billing

import (
	"context"
	"net/http"
)

// WhatIf replays the last months of a plan's accounts under another plan. It stores nothing.
func (p *Plans) WhatIf(ctx context.Context, request WhatIfRequest) (WhatIf, error) {
	var found WhatIf
	_, err := p.client.call(ctx, http.MethodPost, "/v1/what-if", nil, request, &found)
	return found, err
}
