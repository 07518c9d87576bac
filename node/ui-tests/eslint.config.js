// The lint rules of the dashboard and its tests.

import { createRequire } from "node:module";

const { configs } = createRequire(`${process.env.RIALTO_UI_TOOLS}/`)("@eslint/js");
const MARKUP = "/^(innerHTML|outerHTML|insertAdjacentHTML|srcdoc|cookie)$/";

export default [
  { ignores: ["**/vendor/"] },
  configs.recommended,
  {
    rules: {
      // tsc knows the globals of each environment.
      "no-undef": "off",
      eqeqeq: "error",
      "no-eval": "error",
      "no-var": "error",
      "prefer-const": "error",
      "no-restricted-syntax": [
        "error",
        {
          selector: `MemberExpression[property.name=${MARKUP}]`,
          message: "Build nodes with core/dom.js, and use no cookies.",
        },
      ],
    },
  },
];
